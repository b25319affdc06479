"""A floor can demand all that a job's epsilon depends on."""

from dataclasses import replace

import pytest

from agent.config.read import parse
from agent.foundation.errors import ConfigError
from agent.logic.training.minimum_privacy import MinimumPrivacy, floor_refusal
from agent.wire.catalog_documents import Privacy
from tests.unit.daemon.sites_for_outside import JOB

SHARED = Privacy(secure_sum=True, epsilon=1.0, unit="shard")


@pytest.mark.parametrize(
    ("floor", "privacy", "reason"),
    [
        ({"epsilon_total": 5.0}, SHARED, "share their noise"),
        ({"epsilon_total": 5.0, "secure_sum": True}, replace(SHARED, unit="site"), "share their noise"),
        ({"against_code": True}, SHARED, "share their noise"),
        ({"epsilon_total": 5.0}, replace(SHARED, secure_sum=False), ""),
        ({"epsilon_total": 5.0}, replace(SHARED, unit="record"), ""),
        ({}, SHARED, ""),
        ({"epsilon_total": 5.0, "colluders": 1}, SHARED, ""),
        ({"epsilon_total": 5.0, "colluders": 2}, SHARED, "[privacy] colluders = 2"),
        ({"colluders": 2}, Privacy(secure_sum=True), "[privacy] colluders = 2"),
        ({"colluders": 2}, Privacy(epsilon=1.0), ""),
        ({"against_code": True}, Privacy(epsilon=1.0), 'unit = "shard"'),
        ({"against_code": True}, Privacy(unit="shard"), "[privacy] epsilon"),
        ({"against_code": True}, Privacy(epsilon=1.0, unit="site"), ""),
    ],
)
def test_the_operator_and_not_the_author_decides_whom_the_noise_trusts(
    floor: dict, privacy: Privacy, reason: str
) -> None:
    refusal = floor_refusal(replace(JOB, privacy=privacy), MinimumPrivacy(**floor))
    assert reason in refusal
    assert bool(refusal) == bool(reason)


@pytest.mark.parametrize("secure_sum", [False, True])
def test_a_refusal_proposes_only_what_the_floor_allows(*, secure_sum: bool) -> None:
    floor = MinimumPrivacy(secure_sum=secure_sum, epsilon_total=5.0)
    refusal = floor_refusal(replace(JOB, privacy=SHARED), floor)
    assert ("with plain updates" in refusal) != secure_sum


@pytest.mark.parametrize("total", ["0", "0.0", "-0.0"])
def test_a_budget_of_zero_is_refused_rather_than_read_as_no_budget(total: str) -> None:
    with pytest.raises(ConfigError, match="epsilon_total is 0; leave it out"):
        parse(f'[datasets.d]\npath = "/d"\nprivacy.epsilon_total = {total}')
