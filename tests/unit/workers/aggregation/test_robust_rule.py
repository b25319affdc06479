"""The rules against bad sites, compared with numpy's median and SciPy's distances and trimmed mean."""

from dataclasses import replace

import numpy as np
import pytest
from scipy.spatial.distance import cdist
from scipy.stats import trim_mean

from agent.foundation.errors import UsageError
from agent.logic.federation.job_spec import parse_job_spec
from agent.workers.aggregation.parameter_files import Parameters
from agent.workers.aggregation.robust_rule import UPDATES_MAX, RobustRule
from agent.workers.aggregation.rules import median
from agent.workers.aggregation.rules.trimmed import Trimmed
from agent.workers.aggregation.updates import InvalidUpdates, Updates
from tests.unit.workers.stored_parameters import JOB, result_of, stored

SIZE = 70_001
"""More than a block."""


def rule_of(kind, rows, base=None, *, bad_sites_max=0, samples=None):
    def file(values):
        return stored(Parameters("r/8", {"w": np.asarray(values, np.float32)}))

    updates = Updates(None if base is None else file(base))
    for row, weight in zip(rows, samples or [1] * len(rows), strict=True):
        updates.include(file(row), weight)
    return kind(updates, replace(JOB, bad_sites_max=bad_sites_max))


def honest(count):
    """The round's parameters, and updates that are near them."""
    rng = np.random.default_rng(count)
    base = rng.standard_normal(SIZE, np.float32) * 100
    lengths = rng.uniform(0.01, 0.02, (count, 1))
    return base, (base + lengths * rng.standard_normal((count, SIZE))).astype(np.float32)


@pytest.mark.parametrize("count", [1, 2, 3, 10])
def test_the_median_is_that_of_numpy_whatever_the_samples(count) -> None:
    base, rows = honest(count)
    made = result_of(rule_of(median.RULE, rows, base, samples=[10**9] + [1] * (count - 1))).values
    assert np.array_equal(made, np.median(rows.astype(np.float64), 0).astype(np.float32))


@pytest.mark.parametrize(("count", "asked", "bad"), [(10, 0, 3), (10, 1, 1), (3, 0, 1), (4, 3, 1)])
def test_the_trimmed_mean_is_that_of_scipy_after_mixing(count, asked, bad) -> None:
    base, rows = honest(count)
    exact = rows.astype(np.float64)
    mixed = exact[np.argsort(cdist(exact, exact), 1)[:, : count - bad]].mean(1)
    rule = rule_of(Trimmed, rows, base, bad_sites_max=asked)
    assert np.allclose(rule.distances, cdist(exact, exact, "sqeuclidean"), rtol=1e-5)
    expected = trim_mean(mixed, (bad + 0.01) / count, 0)
    assert np.allclose(result_of(rule).values, expected, rtol=2e-7, atol=0)
    assert rule.outliers == ()


@pytest.mark.parametrize("kind", [RobustRule, Trimmed])
@pytest.mark.parametrize("where", [slice(None), slice(5, 6)], ids=["all values", "one value"])
@pytest.mark.parametrize("size", [100.0, 1e12])
def test_three_bad_updates_of_ten_are_named_and_move_nothing_far(kind, where, size) -> None:
    base, rows = honest(10)
    good = np.delete(rows, [0, 4, 9], 0)
    rows[[0, 4, 9], where] += size
    rule = rule_of(kind, rows, base)
    made = result_of(rule).values
    assert rule.outliers == (0, 4, 9)
    assert ((good.min(0) <= made) & (made <= good.max(0))).all()


def test_the_bytes_do_not_depend_on_the_threads() -> None:
    base, rows = honest(5)
    one, four = (result_of(rule_of(Trimmed, rows, base), threads).values for threads in (1, 4))
    assert one.tobytes() == four.tobytes()


def test_an_update_that_is_not_finite_is_refused() -> None:
    base, rows = honest(4)
    rows[2, -1] = np.nan
    with pytest.raises(InvalidUpdates) as caught:
        rule_of(Trimmed, rows, base)
    assert caught.value.updates == (2,)


def test_too_many_updates_are_refused() -> None:
    with pytest.raises(UsageError, match="sites_per_round"):
        rule_of(RobustRule, np.zeros((UPDATES_MAX + 1, 1)))


def test_a_region_needs_three_updates_for_a_robust_rule() -> None:
    keys = {"name": "a", "dataset": "a", "recipe": "mnist-2nn", "rule": "trimmed", "regions": ["*"]}
    assert parse_job_spec(keys).region_sites_min == 3
    with pytest.raises(UsageError, match="more good sites than bad ones"):
        parse_job_spec({**keys, "region_sites_min": 2})
