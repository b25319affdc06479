"""Counts get the noise that is charged, and stay useful."""

import json
from dataclasses import replace
from pathlib import Path
from random import Random
from statistics import fmean, pstdev

import numpy as np
import pytest
import torch
from sklearn import metrics

from agent.features.privacy.logic.budget.accountant import noise_for
from agent.features.privacy.logic.budget.noisy_counts import has_counts, noisy_cells, noisy_evaluation, noisy_sums
from agent.features.privacy.logic.data_statistics.disclosure import describe
from agent.features.privacy.logic.data_statistics.request import StatisticsRequest, parse_request
from agent.features.privacy.logic.data_statistics.sums import Totals
from agent.features.privacy.workers.dataset_sums import sums_of
from agent.foundation.errors import Refused, UsageError
from agent.logic.training.built_in_metrics import CountsPool, metrics_from
from agent.logic.training.column_lists import ALL
from agent.logic.training.trainer_messages import LocalData
from agent.wire.mesh_calls import MetricCounts
from agent.wire.statistics_messages import DataSums
from agent.workers.training.metric_counting import count_classes
from tests.table_files import write_csv

ROWS = 4000


class Recording(Random):
    """Notes the deviation of each draw."""

    def __init__(self) -> None:
        super().__init__(1)
        self.deviations: list[float] = []

    def normalvariate(self, mu: float = 0.0, sigma: float = 1.0) -> float:
        self.deviations.append(sigma)
        return mu


def test_cells_keep_their_total_and_have_the_noise() -> None:
    rng = Random(0)
    tables = [noisy_cells((500, 300, 200, 0), 1000, 10.0, rng) for _ in range(2000)]
    assert all(sum(table) == 1000 and min(table) >= 0 for table in tables)
    assert fmean(table[0] - table[1] for table in tables) == pytest.approx(200, abs=1)
    assert pstdev(table[0] - table[1] for table in tables) == pytest.approx(10 * 2**0.5, rel=0.05)
    for rows in (0, 1, 7):
        found = noisy_cells((rows, 0, 0), rows, 1e6, rng)
        assert (sum(found), min(found)) == (rows, 0)


def test_the_metrics_of_two_classes_are_near_those_of_scikit_learn() -> None:
    rng, pool = np.random.default_rng(0), CountsPool()
    labels = (rng.random(ROWS) < 0.3).astype(int)
    odds = rng.normal(2.0 * labels - 1.4, 1.4)
    logits = torch.tensor(np.stack([0 * odds, odds], 1))
    sites = [count_classes([part])[1] for part in zip(logits.chunk(4), torch.tensor(labels).chunk(4), strict=True)]
    assert all(has_counts(site, 1000) for site in sites)
    true = {
        "accuracy": metrics.accuracy_score(labels, odds > 0),
        "precision": metrics.precision_score(labels, odds > 0),
        "recall": metrics.recall_score(labels, odds > 0),
        "f1": metrics.f1_score(labels, odds > 0),
        "auc": metrics.roc_auc_score(labels, odds),
    }
    for noise, deviation, error in ((Recording(), 5.0, 0.015), (Random(0), 5.0, 0.04)):
        sent = {at: noisy_evaluation(site, 1000, deviation, noise).counts for at, site in enumerate(sites)}
        assert dict(metrics_from(pool.total(sent))) == pytest.approx(true, abs=error)
    noisy_evaluation(sites[0], 1000, 5.0, seen := Recording())
    assert seen.deviations == [5.0] * 16


def test_a_perfect_count_shows_no_loss() -> None:
    counts = MetricCounts(30, 0.1, 0.0, (10,) * 3, (10,) * 3, (10,) * 3)
    assert [*dict(metrics_from(noisy_evaluation(counts, 30, 1.0, Recording()).counts))] == ["accuracy"]


def test_counts_that_one_row_can_change_by_more_than_one_stay_here() -> None:
    pixels = MetricCounts(30, 0.1, 0.0, (10,) * 3, (10,) * 3, (10,) * 3)
    assert not has_counts(pixels, 3)
    assert not has_counts(MetricCounts(30, 5.0, 2.0), 30)


def asked(**keys: object) -> StatisticsRequest:
    usual = {
        "dataset": "d",
        "columns": ["age", "ward"],
        "classes": {"ward": ["north", "south"]},
        "epsilon": 1.0,
        "ranges": {"Age": [0, 100]},
    }
    return parse_request(json.dumps(usual | keys))


@pytest.fixture(scope="module")
def visits(tmp_path_factory: pytest.TempPathFactory) -> tuple[dict, DataSums]:
    rng = np.random.default_rng(0)
    age = np.where(rng.random(ROWS) < 0.1, np.nan, rng.normal(55, 14, ROWS).round().clip(0, 100))
    table = {"age": age, "ward": rng.choice(["north", "south", "east"], ROWS)}
    age[0] = 1e9
    path: Path = write_csv(tmp_path_factory.mktemp("visits") / "visits.csv", table)
    return table, sums_of(LocalData(str(path)), (ALL,), asked())


def test_statistics_at_epsilon_1_are_near_the_true_ones(visits: tuple[dict, DataSums]) -> None:
    table, sums = visits
    totals = Totals(asked())
    totals.add(noisy_sums(sums, asked(), noise_for(1.0, 1e-5), Random(0)))
    age, ward = describe(totals)["columns"].values()
    known = table["age"][~np.isnan(table["age"])].clip(0, 100)
    assert age["mean"] == pytest.approx(known.mean(), abs=0.5)
    assert age["deviation"] == pytest.approx(known.std(), abs=1)
    assert age["median"] == pytest.approx(np.median(known), abs=2)
    assert age["missing"] == pytest.approx(ROWS - len(known), abs=30)
    assert 0 < abs(ward["classes"]["north"] - (table["ward"] == "north").sum()) < 30


def test_the_noise_covers_all_that_emptying_a_row_changes(tmp_path: Path) -> None:
    class Summing(Random):
        def normalvariate(self, mu: float = 0.0, sigma: float = 1.0) -> float:
            deviations.add(sigma)
            return mu

    told, deviations = [], set()
    for age, ward in ((100.0, "north"), (np.nan, "")):
        table = {"age": np.array([age] + [50.0] * 99), "ward": np.array([ward] + ["south"] * 99)}
        table["visit"] = np.arange(100)
        sums = sums_of(LocalData(str(write_csv(tmp_path / "a.csv", table))), (ALL,), asked())
        told.append(noisy_sums(sums, asked(), 1.0, Summing(0)).columns)
    (age, ward), (no_age, no_ward) = told
    moved = (age.missing - no_age.missing, ward.missing - no_ward.missing, ward.classes[0] - no_ward.classes[0])
    assert moved == (-1, -1, 1)
    # The row also leaves its bar, the sum and the sum of squares.
    assert sorted(deviations) == pytest.approx([6**0.5, 6**0.5 * 1024])


def test_numbers_without_a_range_stay_here(visits: tuple[dict, DataSums]) -> None:
    with pytest.raises(Refused, match="--range age=LOW,HIGH"):
        noisy_sums(visits[1], replace(asked(), ranges={}), 3.0, Random(0))


@pytest.mark.parametrize(
    "keys",
    [{"columns": ["*"]}, {"epsilon": 0.0}, {"epsilon": -1.0}]
    + [
        {"ranges": {"age": bounds}}
        for bounds in ([5, 5], [1], "ab", [0, "9"], [0, 10**400], [0, float("nan")], [0, 1e-300])
    ],
)
def test_a_wrong_request_for_noise_is_refused(keys: dict) -> None:
    with pytest.raises(UsageError, match="not valid"):
        asked(**keys)
