"""The recipe ``trees``, from CSV files to an ONNX model, beside LightGBM on the pooled rows."""

from dataclasses import replace
from pathlib import Path

import lightgbm
import numpy as np
import pytest
from sklearn.datasets import load_breast_cancer, load_diabetes, load_wine
from sklearn.ensemble import HistGradientBoostingRegressor
from sklearn.metrics import roc_auc_score

from agent.cli.jobs.model_use import names_in
from agent.features.trees.workers.boosting.forest import SUMS, Forest
from agent.foundation.errors import Malformed
from agent.logic.federation.state.region import regional
from agent.logic.training.code_report_filter import BELOW_MINIMUM
from agent.logic.training.trainer_messages import (
    AttemptFailed,
    CheckReply,
    CheckRequest,
    EvaluateRequest,
    LocalData,
    PrepareRequest,
)
from agent.wire.catalog_documents import Region
from agent.wire.data_minimum import Minimum
from agent.workers.aggregation.parameter_files import Parameters, parse, write
from agent.workers.training.trainer import Trainer
from tests.unit.features.trees.workers.trees_bench import Sites, aggregate, ask, job_of, outputs_of, write_table

SMALL = {"depth": 3, "bins": 16}
WARDS = [f"ward {number}" for number in range(100)]


def tensors_of(path: Path) -> dict[str, np.ndarray]:
    return {name: tensor.copy() for name, tensor in parse(path.read_bytes()).tensors.items()}


def stored(path: Path, tensors: dict[str, np.ndarray]) -> Path:
    with path.open("wb") as file:
        write(Parameters("trees", tensors), file)
    return path


def sites_of(folder: Path, columns: dict, cuts=(0.6, 0.9), holdout=0.0, trees=SMALL, **keys) -> Sites:
    """Sites with consecutive rows of the columns, of which ``y`` is the target."""
    folder.mkdir(exist_ok=True)
    count = len(columns["y"])
    parts = np.split(np.arange(count), [int(cut * count) for cut in cuts])
    files = [write_table(folder / f"{at}.csv", columns, rows) for at, rows in enumerate(parts)]
    job = job_of("y", [name for name in columns if name != "y"], trees, **{"rounds": 8, **keys})
    return Sites(job, files, folder, holdout)


def slope(count: int = 300) -> dict:
    random = np.random.default_rng(1)
    x, z = random.normal(size=(2, count)).round(3)
    return {"x": x, "z": z, "y": (3 * x + z * z).round(3)}


@pytest.mark.parametrize(("load", "classes"), [(load_breast_cancer, 2), (load_wine, 3), (load_diabetes, 0)])
def test_sites_with_different_targets_do_as_well_as_lightgbm_on_all_rows(load, classes, tmp_path):
    inputs, targets = load(return_X_y=True)
    is_new = np.arange(len(targets)) % 3 == 0
    order = np.flatnonzero(~is_new)[targets[~is_new].argsort(kind="stable")]
    columns = {f"c{at}": column for at, column in enumerate(inputs[order].T)} | {"y": targets[order]}
    listed = {"y": [*map(str, range(classes))]} if classes else {}
    sites = sites_of(tmp_path, columns, rounds=27, classes=listed)
    ours = outputs_of(sites.export(sites.train()), inputs[is_new])

    kind = lightgbm.LGBMClassifier if classes else lightgbm.LGBMRegressor
    other = kind(n_estimators=25, max_depth=3, learning_rate=0.2, min_child_samples=5, n_jobs=1, verbose=-1)
    theirs = other.fit(inputs[order], targets[order]).booster_.predict(inputs[is_new], raw_score=True)
    wanted = targets[is_new]
    if classes == 2:
        assert roc_auc_score(wanted, ours[:, 0]) > roc_auc_score(wanted, theirs) - 0.005
    elif classes:
        assert (ours.argmax(1) == wanted).mean() > (theirs.argmax(1) == wanted).mean() - 0.035
    else:
        assert np.square(ours[:, 0] - wanted).mean() < 1.05 * np.square(theirs - wanted).mean()


def test_a_cycle_of_a_standing_job_does_as_well_as_scikit_learn_on_all_rows(tmp_path):
    inputs, targets = load_diabetes(return_X_y=True)
    columns = {f"c{at}": column for at, column in enumerate(inputs[:300].T)} | {"y": targets[:300]}
    sites = sites_of(tmp_path, columns, rounds=14, repeat={})
    ours = outputs_of(sites.export(sites.train()), inputs[300:])[:, 0]
    other = HistGradientBoostingRegressor(max_iter=12, max_depth=3, learning_rate=0.2, min_samples_leaf=5)
    theirs = other.fit(inputs[:300], targets[:300]).predict(inputs[300:])
    errors = [np.square(answers - targets[300:]).mean() for answers in (ours, theirs)]
    assert errors[0] < 1.05 * errors[1]


def test_one_split_separates_any_set_of_classes(tmp_path: Path) -> None:
    random = np.random.default_rng(1)
    is_ill, wards = random.random(100) < 0.5, random.integers(0, 99, 2000)
    columns = {"ward": np.array(WARDS)[wards], "y": is_ill[wards] * 1}
    sites = sites_of(
        tmp_path,
        columns,
        trees={"depth": 1, "bins": 100},
        rounds=3,
        learning_rate=1,
        classes={"Ward": WARDS, "y": ["0", "1"]},
    )
    logits = outputs_of(sites.export(sites.train()), np.arange(100)[:, None])[:, 0]
    assert ((logits > 0) == is_ill)[:99].all()
    assert (logits[99] > 0) == (columns["y"].mean() > 0.5), "an unseen class goes with most rows"


@pytest.mark.parametrize("like", [-1, 1, 5])
def test_missing_values_go_where_they_fit(like: int, tmp_path: Path) -> None:
    x = np.tile([-1, 1, np.nan], 100)
    y = np.nan_to_num(x, nan=like)
    sites = sites_of(tmp_path, {"x": x, "y": y}, rounds=10, learning_rate=0.9)
    found = outputs_of(sites.export(sites.train()), [[-np.inf], [-1], [1], [np.inf], [np.nan]])
    assert found[:, 0] == pytest.approx([-1, -1, 1, 1, like], abs=0.02)


@pytest.mark.parametrize(("low", "step"), [(1990, 1), (52.4, 0.01), (-3e-9, 2e-10), (1e20, 1e19), (-15, 1)])
def test_bins_tell_apart_numbers_of_any_size(low: float, step: float, tmp_path: Path) -> None:
    values = low + step * np.arange(30)
    columns = {"x": np.tile(values, 10), "y": np.tile(values, 10)}
    keys = {"rounds": 14, "learning_rate": 0.8, "types": {"y": "float32"}}
    sites = sites_of(tmp_path, columns, trees={"depth": 5, "bins": 32}, **keys)
    found = outputs_of(sites.export(sites.train()), values[:, None])[:, 0]
    assert found == pytest.approx(values, abs=step / 2)


def test_a_frequent_value_leaves_the_bins_to_the_others_and_no_cut_shows_an_extreme(tmp_path):
    x = np.concatenate([np.zeros(2000), np.arange(1, 141), [1e6]])
    sites = sites_of(tmp_path, {"x": x, "y": x}, rounds=3)
    cuts = Forest(sites.job.trees, tensors_of(sites.train())).cuts[0]
    rows = np.bincount(cuts.searchsorted(x, "right"))
    assert rows[0] == 2000
    assert 5 <= rows[1:].min() <= rows[1:].max() <= 32
    assert cuts.max() < 140


def test_no_leaf_has_fewer_rows_than_the_job_says(tmp_path: Path) -> None:
    columns = slope()
    sites = sites_of(tmp_path, columns, trees={"depth": 5, "leaf_rows_min": 25}, rounds=9)
    forest = Forest(sites.job.trees, tensors := tensors_of(sites.train()))
    tensors["leaves"][: forest.count - 1] = 0
    model = sites.export(stored(tmp_path / "last", tensors))
    _, rows = np.unique(outputs_of(model, np.c_[columns["x"], columns["z"]]), return_counts=True)
    assert len(rows) > 4
    assert rows.min() >= 25


def test_the_result_depends_neither_on_the_order_of_sites_nor_on_their_restarts(tmp_path: Path):
    warm = sites_of(tmp_path / "warm", slope())
    wanted = warm.train().read_bytes()
    now = warm.first()
    for number in range(warm.job.rounds):
        sites = sites_of(tmp_path / "cold", slope())
        now = aggregate(sites.job, now, [*sites.updates(now)][::-1], tmp_path / f"{number}")
    assert now.read_bytes() == wanted


def test_several_sites_and_regions_grow_the_trees_of_one_site_with_all_rows(tmp_path: Path) -> None:
    def by_region(job, base, updates, out):
        region = regional(job, Region("north", ()))
        north = aggregate(region, base, updates[:2], tmp_path / "north")
        return aggregate(job, base, [(north, updates[0][1] + updates[1][1]), updates[2]], out)

    columns = slope()
    # Every site holds out a row, which is its last one in time.
    timed = columns | {"day": np.arange(300)}
    timed["y"][[179, 269, 299]] = np.nan
    keys = {"time_column": "day", "trees": SMALL | {"features": ["x", "z"]}}
    pooled = sites_of(tmp_path / "one", timed, (), **keys)
    sites = sites_of(tmp_path / "three", timed, **keys)
    assert (pooled.samples, sites.samples) == ([299], [179, 89, 29])
    inputs = np.c_[columns["x"], columns["z"]]
    wanted = outputs_of(pooled.export(pooled.train()), inputs)
    for combine in (aggregate, by_region):
        found = outputs_of(sites.export(sites.train(combine=combine)), inputs)
        assert found == pytest.approx(wanted, abs=1e-4)


def test_a_site_changes_only_its_sums_and_by_less_than_a_secure_sum_takes(tmp_path: Path) -> None:
    columns = slope(2000)
    columns["y"][-10:], columns["x"][-10:] = 1e9, 0
    sites = sites_of(tmp_path, columns, (0.995,))
    base, largest = sites.first(), 0.0
    for number in range(4):
        updates, before = [*sites.updates(base)], tensors_of(base)
        assert not before[SUMS].any(), "committed parameters hold no histograms"
        for path, _ in updates:
            after = tensors_of(path)
            largest = max(largest, np.abs(after.pop(SUMS)).max())
            assert all((tensor == before[name]).all() for name, tensor in after.items())
        base = aggregate(sites.job, base, updates, tmp_path / f"{number}")
    assert 7 < largest < 8


def test_a_site_cannot_change_the_earlier_trees(tmp_path: Path) -> None:
    sites = sites_of(tmp_path, slope())
    base = sites.first(sites.train())
    updates = [*sites.updates(base)]
    wanted = aggregate(sites.job, base, updates, tmp_path / "wanted")
    tensors = tensors_of(updates[0][0])
    tensors["leaves"] += 1
    stored(updates[0][0], tensors)
    found = aggregate(sites.job, base, updates, tmp_path / "found")
    assert tensors_of(found)["leaves"] == pytest.approx(tensors_of(wanted)["leaves"], abs=1e-6)


def test_a_job_that_starts_from_another_adds_the_same_trees_as_a_longer_one(tmp_path: Path) -> None:
    long, short = (sites_of(tmp_path / f"{rounds}", slope(), rounds=rounds) for rounds in (10, 5))
    start = short.train().rename(tmp_path / "start")
    assert short.export(short.train(start)).read_bytes() == long.export(long.train()).read_bytes()
    columns = slope()
    other = sites_of(tmp_path / "other", {"z": columns["z"]} | columns)
    with pytest.raises(AttemptFailed, match="not trees with the job's target, features"):
        other.first(start)


def test_an_evaluation_changes_nothing(tmp_path: Path) -> None:
    trained = sites_of(tmp_path / "a", slope()).train()
    sites = sites_of(tmp_path / "b", slope(), holdout=0.5, evaluate_only=True, start="0" * 64)
    assert sites.train(trained).read_bytes() == sites.first(trained).read_bytes()


def test_the_model_names_its_columns_and_sites_confirm_only_the_right_file(tmp_path: Path) -> None:
    days = np.datetime64("2024-01-01") + np.arange(300).astype("timedelta64[D]")
    columns = {
        "Day": days,
        "ward": np.tile(["a", "b", ""], 100),
        "x": np.full(300, np.nan),
        "y": np.where(np.arange(300) % 10, np.where(days > days[150], "late", "early"), ""),
    }
    classes = {"ward": ["", "a", "*"], "y": ["early", "late"]}
    sites = sites_of(tmp_path, columns, (0.7,), holdout=0.3, classes=classes)
    untrained = sites.export(sites.first()).rename(tmp_path / "untrained.onnx")
    names = names_in(model := sites.export(final := sites.train()))
    assert [(column.name, column.type, column.may_be_missing) for column in names.columns] == [
        ("day", "date", True),
        ("ward", "class", False),
        ("x", "number", True),
    ]
    assert (names.prediction.classes, names.code) == (("early", "late"), "")
    site = sites.trainers[0]
    found = ask(site, EvaluateRequest(), final)
    assert dict(found.metrics)["accuracy"] > 0.9
    assert 30 < found.counts.rows < 210 - sites.samples[0], "rows without a target do not count"
    assert ask(site, CheckRequest(), final, model).agrees
    assert not ask(site, CheckRequest(), final, untrained).agrees


@pytest.mark.parametrize("classes", [{}, {"y": ["0", "1"]}, {"y": ["0", "1", "2"]}])
def test_a_constant_target_and_a_site_without_targets_do_no_harm(classes: dict, tmp_path: Path):
    columns = {"x": np.arange(100), "y": np.repeat([1, np.nan], 50)}
    sites = sites_of(tmp_path, columns, (0.5,), holdout=0.2, classes=classes)
    model = sites.export(final := sites.train())
    found = outputs_of(model, [[3]])[0]
    assert found.max() == found[len(found) // 2] > 1 if classes else found[0] == pytest.approx(1, abs=1e-3)
    assert ask(sites.trainers[1], EvaluateRequest(), final).metrics == ()
    assert ask(sites.trainers[1], CheckRequest(), final, model).agrees


@pytest.mark.parametrize(
    ("feature", "told"), [("bni", "lacks the column 'bni'"), ("ward", "column 'ward'; list their values under classes")]
)
def test_other_sites_hear_which_column_is_unfit_but_nothing_of_the_data(feature, told, tmp_path):
    file = write_table(tmp_path / "t.csv", {"secret": [1, 2], "ward": ["cell", "b"], "y": [1, 2]})
    with pytest.raises(AttemptFailed) as raised:
        Sites(job_of("y", [feature]), [file], tmp_path)
    assert told in raised.value.summary
    assert not {"secret", "cell"} & {*raised.value.summary.replace("'", " ").split()}


@pytest.mark.parametrize(("name", "value"), [("features", 0.5), ("rounds", 0.5), ("leaves", np.nan), ("settings", 0)])
def test_damaged_parameters_are_refused(name: str, value: float, tmp_path: Path) -> None:
    sites = sites_of(tmp_path, slope(50))
    tensors = tensors_of(sites.first())
    tensors[name][...] = value
    with pytest.raises(Malformed):
        next(sites.updates(stored(tmp_path / "damaged", tensors)))


def test_parameters_without_room_get_no_more_trees(tmp_path: Path) -> None:
    sites = sites_of(tmp_path, slope(50), rounds=3)
    first = sites.first()
    sites.first, sites.job = lambda: first, replace(sites.job, rounds=9)
    with pytest.raises(Malformed, match="no room"):
        sites.train()


def test_a_request_with_a_time_falls_into_the_bin_of_its_row(tmp_path: Path):
    random = np.random.default_rng(1)
    moments = np.datetime64("2024-03-01") + random.integers(0, 10**12, 24).astype("timedelta64[us]")
    chosen = random.integers(0, len(moments), 400)
    columns = {"time": moments[chosen], "y": chosen % 2 * 100 + chosen}
    sites = sites_of(tmp_path, columns, (0.9,), holdout=0.3, rounds=20)
    model = sites.export(final := sites.train())
    assert ask(sites.trainers[0], CheckRequest(), final, model) == CheckReply(True, rows="held-out")


@pytest.mark.parametrize("minimum", [Minimum(rows=30), Minimum(persons=30, person="patient")])
def test_only_rows_with_a_target_count_for_the_minimum(tmp_path, minimum):
    def prepare(targets):
        rows = np.arange(100)
        columns = {"patient": rows, "x": rows, "y": np.where(rows < targets, rows, np.nan)}
        data = LocalData(str(write_table(tmp_path / "rows.csv", columns)), holdout=0.5, minimum=minimum)
        return ask(Trainer(tmp_path), PrepareRequest(job_of("y", ["x"]), data))

    assert prepare(90).samples
    with pytest.raises(AttemptFailed) as raised:
        prepare(40)
    assert raised.value.summary == BELOW_MINIMUM
