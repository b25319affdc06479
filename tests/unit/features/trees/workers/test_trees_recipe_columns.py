"""Trees on generated columns of any offset, scale and skew, beside XGBoost on the pooled rows."""

from dataclasses import replace
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest
import xgboost
from scipy.special import softmax
from sklearn.metrics import log_loss

from agent.features.trees.workers.boosting.forest import Forest
from agent.logic.training.trainer_messages import AttemptFailed, CheckRequest, EvaluateRequest
from tests.effort import PROVES
from tests.unit.features.trees.workers.test_trees_recipe import sites_of, slope, tensors_of
from tests.unit.features.trees.workers.trees_bench import Sites, ask, outputs_of

ROWS = 1500
SHAPES = {
    "months": lambda random: random.integers(1, 13, ROWS),
    "two values": lambda random: random.integers(0, 2, ROWS),
    "periods of years": lambda random: 100 * random.integers(0, 5, ROWS) + random.integers(1, 13, ROWS),
    "uniform": lambda random: random.integers(0, 86_400, ROWS),
    "normal": lambda random: np.rint(random.normal(0, 1000, ROWS)),
    "heavy tail": lambda random: np.rint(np.exp(random.normal(8, 4, ROWS))),
    "far clusters": lambda random: 10**9 * random.integers(0, 4, ROWS) + random.integers(0, 6, ROWS),
}
"""Whole numbers, so that an offset changes no order."""
PLACES = [
    (0, 1),
    (202_400, 1),
    (20_240_100, 1),
    (-1.7e9, 1),
    (1.7e12, 1),
    (4e15, 1),
    (52.4, 1e-7),
    (0, 1e-30),
    (1e25, 1e15),
]
"""Offsets and steps."""
CASES = [(shape, *place) for shape in SHAPES for place in PLACES]


def error_of(outputs: np.ndarray, wanted: np.ndarray) -> float:
    return float(np.sqrt(np.square(outputs.ravel() - wanted).mean()))


def xgboost_outputs(
    inputs: np.ndarray, targets: np.ndarray, new: np.ndarray, trees: int, weights=None, **settings
) -> np.ndarray:
    settings = {"max_depth": 4, "eta": 0.5, "max_bin": 63, "nthread": 1, **settings}
    model = xgboost.train(settings, xgboost.DMatrix(inputs, targets, weight=weights), trees)
    return model.predict(xgboost.DMatrix(new), output_margin=True)


@pytest.mark.parametrize(("shape", "offset", "step"), CASES if PROVES else CASES[::5])
def test_a_column_is_fitted_as_xgboost_fits_its_ranks(shape: str, offset: float, step: float, tmp_path: Path) -> None:
    """Ranks, because XGBoost rounds to float32.

    Some columns also have a filler for unknown values, or are sorted by site.
    """
    random = np.random.default_rng(CASES.index((shape, offset, step)))
    x = offset + step * SHAPES[shape](random).astype(np.float64)
    x[random.random(ROWS) < random.choice([0, 0.02, 0.7])] = random.choice([0, -1, 99_999_999])
    if random.random() < 0.5:
        x[:1000].sort()
    ranks = np.unique(x, return_inverse=True)[1]
    y = np.sin(ranks * 9 / ranks.max()) * 100 + random.normal(0, 5, ROWS)
    sites = sites_of(tmp_path, {"x": x[:1000], "y": y[:1000]}, trees={"depth": 4}, rounds=24, learning_rate=0.5)
    model = sites.export(final := sites.train())
    theirs = xgboost_outputs(ranks[:1000, None], y[:1000], ranks[1000:, None], 22)
    assert error_of(outputs_of(model, x[1000:, None]), y[1000:]) < 1.2 * error_of(theirs, y[1000:]) + 1
    assert all(ask(trainer, CheckRequest(), final, model).agrees for trainer in sites.trainers)


@pytest.mark.parametrize(("offset", "step"), [(0, 1e-20), (1e6, 1), (-1.7e9, 3600), (0, 1e20)])
def test_a_target_is_fitted_whatever_its_offset_and_scale(offset: float, step: float, tmp_path: Path) -> None:
    columns = slope(900)
    inputs, y = np.c_[columns["x"], columns["z"]], columns["y"]
    keys = {"rounds": 14, "learning_rate": 0.5, "types": {"y": "float32"}}
    sites = sites_of(tmp_path, columns | {"y": offset + step * y}, trees={"depth": 4}, **keys)
    ours = (outputs_of(sites.export(sites.train()), inputs).astype(np.float64) - offset) / step
    assert error_of(ours, y) < 1.5 * error_of(xgboost_outputs(inputs, y, inputs, 12), y)


@pytest.mark.parametrize(
    ("x", "rounds", "real"),
    [
        pytest.param(slope(900)["x"], 2, np.float32, id="measurements"),
        pytest.param(np.arange(900) % 2 * np.arange(900) / 10, 2, np.float32, id="half are zero"),
        pytest.param(202_401 + np.arange(900) % 12, 3, np.float32, id="periods"),
        pytest.param(1_700_000_000 + 35_017 * np.arange(900), 2, np.float64, id="times of a year"),
        pytest.param(np.r_[np.arange(880), 20_240_100 + np.arange(20) // 19], 2, np.float64, id="one long code"),
        pytest.param(20_240_101 + np.arange(900) % 31, 4, np.float64, id="days of a month"),
    ],
)
def test_only_columns_that_need_them_cost_more_rounds_or_float64(x, rounds: int, real: type, tmp_path: Path) -> None:
    sites = sites_of(tmp_path, {"x": x, "y": np.arange(900)}, trees={}, rounds=10)
    forest = Forest(sites.job.trees, tensors_of(sites.train()))
    assert (10 - forest.count, forest.input_type) == (rounds, real)


@pytest.mark.parametrize("name", ["x", "y"])
def test_integers_that_float64_would_merge_are_refused(name: str, tmp_path: Path) -> None:
    columns = {"x": np.arange(300), "y": np.arange(300)} | {name: 89_430_100_000_000_000 + np.arange(300) % 2}
    with pytest.raises(AttemptFailed, match=f"would round the integers in the column '{name}'"):
        sites_of(tmp_path, columns, types={name: "int64"}).train()


def test_bins_take_no_more_rounds_than_patience_allows(tmp_path: Path) -> None:
    columns = {"x": 4e15 + np.arange(300), "y": np.arange(300)}
    sites = sites_of(tmp_path, columns, rounds=20, patience=3)
    assert Forest(sites.job.trees, tensors_of(sites.train())).count == 17


@pytest.mark.parametrize("classes", [2, 3])
def test_class_weights_act_as_xgboosts_weights_of_rows(classes: int, tmp_path: Path) -> None:
    random = np.random.default_rng(1)
    y = random.choice(classes, 6000, p=[0.05, *[0.95 / (classes - 1)] * (classes - 1)])
    x, weights = (y + random.normal(size=6000)).round(3)[:, None], np.where(y == 0, 20, 1)
    old, new = slice(3000), slice(3000, None)
    keys = {"classes": {"y": [*map(str, range(classes))]}, "rounds": 14, "learning_rate": 0.5}

    def weighted_loss(logits: np.ndarray) -> float:
        logits = logits.reshape(3000, -1) if classes > 2 else np.c_[np.zeros(3000), logits]
        return log_loss(y[new], softmax(logits.astype(float), 1), sample_weight=weights[new])

    finals, found = [], []
    for given in ({}, {"0": 20}):
        trees = {"depth": 2, "class_weights": given}
        sites = sites_of(tmp_path / f"{len(given)}", {"x": x[old, 0], "y": y[old]}, holdout=0.1, trees=trees, **keys)
        finals.append(sites.train())
        found.append(weighted_loss(outputs_of(sites.export(finals[-1]), x[new])))
    task = {"objective": "multi:softprob", "num_class": 3} if classes > 2 else {"objective": "binary:logistic"}
    theirs = xgboost_outputs(x[old], y[old], x[new], 12, weights[old], max_depth=2, **task)
    assert found[1] < 1.02 * weighted_loss(theirs) < 0.8 * found[0]
    plain, weighted = (ask(sites.trainers[0], EvaluateRequest(), final).counts.loss for final in finals)
    assert weighted < plain, "the job's own loss has the weights too"


def coarse_sites(folder: Path, **keys) -> Sites:
    """Of a job that was submitted while an older site was a member, or to one."""
    sites = sites_of(folder, slope() | {"m": 202_401 + np.arange(300) % 12}, **keys)
    job = replace(sites.job, trees=replace(sites.job.trees, has_fine_bins=False))
    return Sites(job, sorted(folder.glob("*.csv")), folder)


def test_coarse_bins_give_the_bytes_that_older_sites_compute(tmp_path: Path) -> None:
    final = coarse_sites(tmp_path).train()
    assert sha256(final.read_bytes()).hexdigest()[:16] == "ccf71147bf95a515"


def test_a_job_goes_on_from_a_result_with_coarse_bins(tmp_path: Path) -> None:
    start = coarse_sites(tmp_path / "start", rounds=5).train()
    longer = coarse_sites(tmp_path / "longer", rounds=10)
    sites = sites_of(tmp_path / "new", slope() | {"m": 202_401 + np.arange(300) % 12}, rounds=5)
    wanted = longer.export(longer.train()).read_bytes()
    assert sites.export(sites.train(start)).read_bytes() == wanted
