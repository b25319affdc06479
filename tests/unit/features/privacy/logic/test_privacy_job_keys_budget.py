"""Keys that cannot work with epsilon are refused at the submission."""

from dataclasses import replace

import pytest

from agent.features.privacy.logic.budget.accountant import least_epsilon
from agent.features.privacy.logic.budget.plan import plan_for
from agent.features.privacy.logic.job_keys import CheckedPrivacyKeys
from agent.wire.catalog_documents import Privacy
from tests.unit.daemon.sites_for_outside import JOB


@pytest.mark.parametrize(
    ("keys", "privacy", "told"),
    [
        ({"statistics": ["age"]}, {}, "atoll dataset describe --epsilon"),
        ({"best": "-loss"}, {}, "only accuracy, precision, recall, f1, auc leave"),
        ({"patience": 2}, {"unit": "shard"}, "patience needs metrics"),
        ({"time_column": "day"}, {}, "part of several samples"),
        ({"precision": "bf16"}, {}, "need float32"),
        ({}, {"epsilon": 0.01, "delta": 1e-9}, "no noise proves less than 0.03"),
    ],
)
def test_the_reason_is_told(keys: dict, privacy: dict, told: str) -> None:
    found = CheckedPrivacyKeys().find_problems({**keys, "privacy": {"epsilon": 3.0, **privacy}})
    assert any(told in problem.told for problem in found)


@pytest.mark.parametrize("delta", [1e-12, 1e-5, 0.01])
def test_the_least_epsilon_has_a_plan_for_the_longest_job(delta: float) -> None:
    privacy = Privacy(epsilon=least_epsilon(delta), delta=delta)
    assert plan_for(replace(JOB, privacy=privacy, rounds=10_000, epochs=10), 100_000).noise > 0
