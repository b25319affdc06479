"""What a job learns of the served version's alarms, with a real store, real trainers and the site's own check."""

import itertools
import math
import os
import sys
from dataclasses import replace

import numpy as np
import orjson
import pytest
import torch

from agent.foundation.errors import Busy
from agent.logic.bundles.code_bundle import Classes, CodeBundle, SourceFile
from agent.logic.training.trainer_messages import LoadRequest, LocalData, PrepareRequest
from agent.wire.membership_records import Comparison
from agent.workers.data.data_use import read_for_job
from agent.workers.data.taught_alarms import with_alarms
from agent.workers.learning import alarm_teaching, candidate_checks
from agent.workers.learning.alarm_teaching import teach_alarms
from agent.workers.training.trainer import CODE_PREFIX, Trainer
from tests.unit.features.trees.workers.trees_bench import Sites, ask, job_of, outputs_of, write_table
from tests.unit.workers.learning.test_failure_scoring import KINDS, VERSIONS, Room
from tests.unit.workers.training.test_job_code import OWN

SENSORS = ("air", "coil", "amps")
CLASSES = ("ok", "failing")
BUNDLE = CodeBundle("", (), classes=(Classes("label", CLASSES),))
CODE = """
import torch

class Model(torch.nn.Linear):
    def __init__(self):
        super().__init__(1, 2)

def load(table):
    print("rows:", len(table["air"]), "warm:", int((table["air"] > 6).sum()))
    return table["air"][:, None], table["label"]
"""


class Served:
    def __init__(self, room, version):
        self.room, self.version = room, version

    async def ask(self, model, cells, *_, **__):
        return await self.room.ask(model, cells, (f"m:{self.version}",))


@pytest.fixture
def room(tmp_path, monkeypatch):
    monkeypatch.setattr(candidate_checks, "SAMPLES_PER_S", math.inf)
    made = Room(tmp_path / "d")
    yield made
    made.collector.close()


async def taught_by(room, version="supplier"):
    return await teach_alarms(room.collector, Served(room, version))


def air_of_alarms(alarms):
    return [row["air"] for alarm in alarms for row in alarm.rows if row["label"] == "failing"]


def lost_symptoms(room):
    return [lost["symptom"] for lost in room.monitor.review()["lost_alarms"]]


def samples_file(room):
    room.for_jobs()
    return room.collector.store.folder / "labelled"


def draw(kind, count, seed=0):
    return np.random.default_rng(seed).normal([KINDS[kind].get(name, 0) for name in SENSORS], 1, (count, len(SENSORS)))


def train_trees(file, folder, alarms):
    """Return a function that says which readings the new version raises an alarm on."""
    job = job_of("label", SENSORS, {"depth": 3}, classes={"label": [*CLASSES]}, rounds=12, learning_rate=0.5)
    sites = Sites(job, [file], folder, holdout=0.1, alarms=[orjson.dumps({"alarms": alarms})])
    model = sites.export(sites.train())
    return lambda readings: outputs_of(model, readings)[:, -1] > 0


@pytest.mark.parametrize("served", ["supplier", "pair"])
async def test_trees_keep_an_alarm_that_no_label_shows_and_are_accepted(room, tmp_path, monkeypatch, served):
    await room.log(*["ice"] * 15, rest=20)
    untaught = train_trees(samples_file(room), tmp_path / "untaught", [])
    assert not untaught(draw("dead", 200)).any()

    alarms_on = train_trees(samples_file(room), tmp_path / "taught", await taught_by(room, served))
    assert alarms_on(draw("dead", 200)).all()
    assert alarms_on(draw("ok", 2000)).mean() < 0.005
    monkeypatch.setitem(VERSIONS, "trees", lambda row: bool(alarms_on([[row[name] for name in SENSORS]])[0]))
    room.offer("trees", served=served)
    await room.log(*["ice"] * 20, rest=4)
    assert (await room.compare())["verdict"] == Comparison.BETTER


async def test_an_alarm_just_beyond_the_range_of_a_load_is_taught_and_checked(room, tmp_path, monkeypatch):
    room.random.gauss = lambda middle, _: middle + room.random.uniform(-2, 2)
    monkeypatch.setitem(VERSIONS, "supplier", lambda row: row["air"] > 2.9)
    monkeypatch.setitem(VERSIONS, "later", lambda row: row["air"] > 4.3 or row["coil"] < -5)
    await room.log(*["ice"] * 15, rest=30)
    alarms_on = train_trees(samples_file(room), tmp_path / "job", await taught_by(room))
    assert alarms_on([[3.3, 0, 0], [4, 0, 0], [9, 0, 0]]).all()
    assert not alarms_on([[1.9, 0, 0], [2.1, 0, 0]]).any()

    room.offer("later")
    await room.log(*["ice"] * 20)
    assert (await room.compare())["verdict"] == Comparison.RUNNING
    assert lost_symptoms(room) == ["air is high"]


async def test_the_alarm_of_a_switch_is_taught_and_checked(room, tmp_path, monkeypatch):
    gauss, columns = room.random.gauss, itertools.cycle(SENSORS)
    room.random.gauss = lambda middle, spread: 0 if next(columns) == "amps" else gauss(middle, spread)
    monkeypatch.setitem(VERSIONS, "supplier", lambda row: row["amps"] >= 1)
    monkeypatch.setitem(VERSIONS, "later", lambda row: row["amps"] >= 2 or row["coil"] < -5)
    await room.log(*["ice"] * 15, rest=30)
    alarms_on = train_trees(samples_file(room), tmp_path / "job", await taught_by(room))
    assert alarms_on([[0, 0, 0], [0, 0, 1]]).tolist() == [False, True]

    room.offer("later")
    await room.compare()
    assert lost_symptoms(room) == ["amps is high"]


async def test_an_alarm_right_after_the_edge_of_a_level_is_taught_and_checked(room, tmp_path, monkeypatch):
    room.random.gauss = lambda middle, _: middle + room.random.uniform(-3, 3)
    monkeypatch.setitem(VERSIONS, "supplier", lambda row: row["air"] > 3.2)
    monkeypatch.setitem(VERSIONS, "later", lambda row: row["air"] > 3.9 or row["coil"] < -5)
    await room.log(*["ice"] * 15, rest=30)
    alarms_on = train_trees(samples_file(room), tmp_path / "job", await taught_by(room))
    assert alarms_on([[2.8, 0, 0], [3.4, 0, 0], [3.9, 0, 0]]).tolist() == [False, True, True]

    room.offer("later")
    await room.compare()
    assert lost_symptoms(room) == ["air is high"]


@pytest.fixture
def pump(room, monkeypatch):
    """The room as a pump that is often idle. ``coil`` is its switch, and ``air`` vibrates with the motor."""
    gauss, columns = room.random.gauss, itertools.cycle(SENSORS)
    room.random.gauss = lambda middle, spread: middle if next(columns) == "coil" else gauss(middle, spread)
    for kind, cells in {"ok": {"coil": 1, "amps": 30}, "defrost": {}, "ice": {"air": 9, "coil": 1, "amps": 30}}.items():
        monkeypatch.setitem(KINDS, kind, cells)
    monkeypatch.setitem(VERSIONS, "supplier", lambda row: row["coil"] == (row["amps"] < 15))
    monkeypatch.setitem(VERSIONS, "later", lambda row: row["air"] > 5)
    return room


async def test_alarms_at_usual_numbers_that_do_not_fit_each_other_are_taught_and_checked(pump, tmp_path):
    await pump.log(*["defrost", "defrost", "ice"] * 8, hours=6, rest=12)
    alarms_on = train_trees(samples_file(pump), tmp_path / "job", await taught_by(pump))
    running, idle, tripped, running_on = [0, 1, 30], [0, 0, 0], [0, 1, 0], [0, 0, 30]
    assert alarms_on([running, idle, tripped, running_on]).tolist() == [False, False, True, True]

    pump.offer("later")
    await pump.compare()
    assert [symptom.partition(" is about ")[0] for symptom in lost_symptoms(pump)] == [
        "coil is low while amps",
        "amps is low while coil",
        "coil is high while amps",
        "amps is high while coil",
    ]


async def test_labels_refute_the_alarm_of_a_switch_in_its_own_state_only(pump, monkeypatch):
    await pump.log(*["defrost"] * 10, hours=20, rest=40)
    monkeypatch.setitem(KINDS, "defrost", {"amps": 30})
    await pump.log("defrost", hours=3)
    alarms = [row for alarm in await taught_by(pump) for row in alarm.rows if row["label"] == "failing"]
    assert {row["coil"] for row in alarms if row["amps"] < 15} == {1}
    assert not [row for row in alarms if 27 < row["amps"] < 33]


@pytest.mark.parametrize(
    ("rule", "taught"),
    [
        pytest.param(lambda row: row["amps"] == 1 and row["air"] > 10, 1, id="a switch in a pair"),
        pytest.param(lambda row: row["amps"] >= 5, 5, id="a count of errors"),
    ],
)
async def test_a_column_of_zeros_is_taught_at_the_value_where_its_alarm_begins(room, monkeypatch, rule, taught):
    gauss, columns = room.random.gauss, itertools.cycle(SENSORS)
    room.random.gauss = lambda middle, spread: 0 if next(columns) == "amps" else gauss(middle, spread)
    monkeypatch.setitem(VERSIONS, "supplier", rule)
    await room.log("ice", rest=100)
    (alarm,) = await taught_by(room)
    assert min(row["amps"] for row in alarm.rows if row["label"] == "failing") == taught


async def test_an_alarm_gets_bins_of_its_own_in_a_large_table(room, tmp_path):
    await room.log(*["ice"] * 15, rest=20)
    readings = np.vstack([draw("ok", 8000, seed=1), draw("ice", 300)])
    columns = dict(zip(SENSORS, readings.T, strict=True)) | {"label": ["ok"] * 8000 + ["failing"] * 300}
    alarms_on = train_trees(write_table(tmp_path / "large.csv", columns), tmp_path / "job", await taught_by(room))
    assert alarms_on([[7, 0, 0], [12, 0, 0], [60, 0, 0]]).all()
    assert not alarms_on([[3, 0, 0], [4, 0, 0]]).any()


async def test_labels_refute_an_alarm_only_at_the_strength_that_they_show(room):
    await room.log("ice", rest=200)
    before = air_of_alarms(await taught_by(room))
    assert 6 < min(before) < 7.5
    await room.log("defrost", hours=1)
    assert any(9 < air < 16 for air in air_of_alarms(await taught_by(room))), "one label refutes nothing"
    await room.log("defrost", hours=5)
    after = air_of_alarms(await taught_by(room))
    assert not any(9 < air < 16 for air in after)
    assert max(after) > 16


async def test_a_mild_failure_refutes_the_harmless_readings_and_a_failure_of_another_sensor_does_not(room, monkeypatch):
    monkeypatch.setitem(KINDS, "warm ice", {"air": 3.5, "coil": -12})
    monkeypatch.setitem(KINDS, "warm", {"air": 3.5})
    for kind, labels in (("warm ice", {"ok", "failing"}), ("warm", {"failing"})):
        await room.log(kind, hours=20, rest=100)
        assert {row["label"] for alarm in await taught_by(room) for row in alarm.rows} == labels


async def test_only_samples_that_jobs_may_read_have_a_part_in_the_readings(room):
    await room.log("ice", rest=200)
    before = await taught_by(room)
    room.offer("both", is_ready=False)
    await room.log("defrost", hours=9)
    assert await taught_by(room) == before != [], "these labels wait until the candidate is scored on them"

    terms = room.collector.terms
    room.collector.configure(replace(terms, train_on_samples=False), (), ())
    assert await taught_by(room) == []
    room.collector.configure(terms, (), ())
    room.collector.forget(room.collector.store.samples())
    assert await taught_by(room) == []


async def test_a_busy_site_is_asked_again_and_a_slow_model_does_not_stop_the_job(room, monkeypatch, caplog):
    class BusyAt(Served):
        is_busy = staticmethod(lambda _: next(refusals, False))

        async def ask(self, model, cells, *_, **__):
            if self.is_busy(cells):
                raise Busy("no room")
            return await super().ask(model, cells)

    await room.log("ice", rest=50)
    monkeypatch.setattr(alarm_teaching, "BUSY_PAUSE_S", 0)
    refusals, served = iter([True, False, True]), BusyAt(room, "supplier")
    assert await teach_alarms(room.collector, served) == await taught_by(room)
    monkeypatch.setattr(alarm_teaching, "TEACHING_S_MAX", 0.05)
    served.is_busy = lambda _: True
    assert await teach_alarms(room.collector, served) == []
    assert "responds too slowly" in caplog.text


async def test_chance_alarms_of_the_served_version_are_no_symptom(room, monkeypatch):
    monkeypatch.setitem(VERSIONS, "jumpy", lambda row: row["air"] > 0.7)
    await room.log(*["ice"] * 25)
    assert [(*alarm.begins_above, *alarm.begins_below) for alarm in await taught_by(room, "jumpy")] == [("air",)]
    monkeypatch.setitem(VERSIONS, "calm", lambda row: row["air"] > 3.5 or row["coil"] < -5)
    room.offer("calm", served="jumpy")
    await room.compare()
    assert room.monitor.review()["lost_alarms"] == []


@pytest.mark.parametrize("time_column", ["", "amps"])
async def test_own_code_trains_on_the_readings_which_are_neither_counted_nor_held_out(
    room, tmp_path, monkeypatch, capsys, time_column
):
    await room.log(*["ice"] * 10, rest=18)
    (source := tmp_path / f"{CODE_PREFIX}{os.getpid()}").mkdir()
    monkeypatch.syspath_prepend(source)
    monkeypatch.delitem(sys.modules, "job", raising=False)
    bundle = CodeBundle(
        "job.py", (SourceFile("job.py", CODE.encode()),), classes=BUNDLE.classes, time_column=time_column
    )
    (tmp_path / "bundle").write_bytes(bundle.packed())
    alarms = orjson.dumps({"alarms": await taught_by(room)})
    trainer = Trainer(tmp_path, threads=torch.get_num_threads())
    counts = ask(trainer, PrepareRequest(OWN, LocalData(str(samples_file(room))), alarms=alarms), tmp_path / "bundle")
    try:
        ask(trainer, LoadRequest())
    finally:
        torch.use_deterministic_algorithms(mode=False)
    assert (counts.samples, counts.holdout) == (180, 20)
    trained = "rows: 180 warm: 0" if time_column else "rows: 216 warm: 24"
    assert [line for line in capsys.readouterr().out.splitlines() if "rows:" in line] == [trained, "rows: 20 warm: 0"]


async def test_the_readings_fit_the_table_and_add_a_quarter_to_it_at_most(room, tmp_path):
    await room.log("ice", rest=200)
    (alarm,) = await taught_by(room)
    columns = dict(zip(SENSORS, draw("ok", 100).T, strict=True)) | {"label": ["ok"] * 100, "note": ["text"] * 100}
    data = LocalData(str(write_table(tmp_path / "table.csv", columns)))

    table, _ = read_for_job(data, BUNDLE, is_recipe=True)
    taught = with_alarms(table, [alarm] * 40, BUNDLE)
    assert {taught.count, *(len(taught[name]) for name in taught)} == {90 + 23}
    assert torch.equal(taught["air"][:90], table["air"])

    for bundle in (replace(BUNDLE, classes=(Classes("label", ("ok", "iced")),)), replace(BUNDLE, classes=())):
        table, _ = read_for_job(data, bundle, is_recipe=True)
        assert with_alarms(table, [alarm], bundle)["air"].max() < 6, "the job does not know the class of the alarm"
