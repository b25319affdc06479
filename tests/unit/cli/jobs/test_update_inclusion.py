"""The audit of a job's updates."""

import json
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from conftest import Atoll, CannedSite

ID = "digits-00000001"


def test_what_was_counted_is_shown_and_a_wrong_round_is_an_error(canned: "CannedSite", atoll: "Atoll") -> None:
    found = atoll("job", "audit", ID)
    assert found.code == 0
    assert "counted" in found.out
    assert "1 of 1 committed rounds checked" in found.out
    canned.inclusion_findings = ["round 1: its list of updates is not here yet"]
    found = atoll("job", "audit", ID)
    assert found.code == 1
    assert "WRONG: round 1: its list of updates is not here yet" in found.out
    assert json.loads(atoll("job", "audit", ID, "--json").out)["findings"]
