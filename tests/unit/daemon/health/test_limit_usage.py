"""The doctor's checks of limits."""

from types import SimpleNamespace
from typing import Any, cast

from agent.daemon.core.findings import Finding
from agent.daemon.health.limit_usage import LimitUsage, checks, uses
from agent.wire.limits import DOCUMENTS_IN_USE_MAX


def test_one_row_says_that_every_limit_is_far() -> None:
    (row,) = checks([LimitUsage("sites", 3, 10, "revoke"), LimitUsage("groups", 1, 10, "")])
    assert row == Finding("limits", "ok", "none of 2 limits is near; the nearest: 3 of 10 sites")


def test_a_limit_that_comes_near_is_advice_first_and_then_a_problem() -> None:
    near = [LimitUsage("sites", used, 10_000, "revoke") for used in (6_999, 7_000, 9_000)]
    rows = checks(near)
    assert [(row.severity, row.remedy) for row in rows] == [("advice", "revoke"), ("problem", "revoke")]
    assert (rows[0].name, rows[0].evidence) == ("limit of sites", "7,000 of 10,000 sites")


def test_every_limit_is_read_from_the_site() -> None:
    class Catalog:
        in_use = DOCUMENTS_IN_USE_MAX

        def __len__(self) -> int:
            return 7

        def count_tokens(self) -> int:
            return 2

    site = SimpleNamespace(
        catalog=Catalog(),
        identities=range(5),
        trust=SimpleNamespace(height=3, groups=()),
        site_blobs=SimpleNamespace(overrides=()),
    )
    found = {usage.what: usage for usage in uses(cast("Any", site), 4)}
    assert found["sites"].used == 5
    assert found["tokens for the fleet"].used == 2
    assert [usage.what for usage in found.values() if usage.used >= usage.most] == ["catalog documents in use"]
