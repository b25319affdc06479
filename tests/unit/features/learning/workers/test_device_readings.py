"""A device's readings from real stores."""

from contextlib import closing
from itertools import count

import pytest

from agent.features.learning.drivers.sample_store import Keys, Sample
from agent.features.learning.workers import device_readings as module
from agent.features.learning.workers.collector import Collector
from agent.foundation.errors import UsageError
from agent.wire.internal.collected_data import CollectionTerms

NUMBERS = count()


@pytest.fixture
def collector(tmp_path):
    with closing(Collector(CollectionTerms("d", "m", feedback_days=1, person="patient"), tmp_path)) as collector:
        yield collector


def add(store, at, cells, device="a", source="rooms", **more):
    keys = Keys(device=device, measured_at=at)
    store.add(Sample(f"s{next(NUMBERS)}", at, "random", source=source, cells=cells, answer="ok", keys=keys, **more))


def read(collector, fields=(), window=1):
    return module.device_readings(collector, source="rooms", device="a", since=100, fields=fields, window=window)


def test_readings_of_one_device_have_reports_but_no_teachers_label_and_no_key(collector):
    cells = {"air": 3, "Patient": 7, "note": "text"}
    add(collector.store, 101, cells, label="leak", labeller="application")
    add(collector.store, 102, cells, label="leak", labeller="model")
    add(collector.store, 103, cells)
    add(collector.waiting, 103, cells)
    add(collector.waiting, 104, cells, label="leak", labeller="application")
    add(collector.waiting, 105, cells, device="b")
    add(collector.waiting, 106, cells, source="ovens")
    add(collector.waiting, 99, cells)
    labels = {101: "leak", 102: None, 103: "", 104: "leak"}
    assert read(collector)["readings"] == [(at, {"air": 3}, "ok", label) for at, label in labels.items()]


@pytest.mark.parametrize(
    ("cells", "fields", "values"),
    [
        ({"power": 1}, ["ENERGY.Power"], {"ENERGY.Power": 1}),
        ({"x_0": 1, "x_1": 2}, ["air", "amps"], {"air": 1, "amps": 2}),
        ({"t_0": 1, "t_1": 2}, ["t_1", "amps"], {"t_0": 1, "t_1": 2}),
    ],
)
def test_columns_get_the_names_of_their_fields(collector, cells, fields, values):
    add(collector.waiting, 101, cells)
    assert read(collector, fields)["readings"][0][1] == values


def test_earlier_rows_of_a_window_and_a_flattened_window_are_not_plotted(collector):
    add(collector.store, 101, {"air": 1}, row=0, rows=2)
    add(collector.store, 102, {"air": 2}, row=1, rows=2)
    add(collector.store, 103, {"x_0": 2, "x_1": 3})
    assert [row[:2] for row in read(collector, window=2)["readings"]] == [(102, {"air": 2}), (103, {})]


def test_too_many_readings_are_cut_at_one_time_in_both_stores(collector, monkeypatch):
    monkeypatch.setattr(module, "READINGS_MAX", 2)
    add(collector.store, 101, {})
    for at in (102, 103, 104):
        add(collector.waiting, at, {})
    found = read(collector)
    assert ([row[0] for row in found["readings"]], found["is_cut"]) == ([103, 104], True)


def test_locked_samples_are_not_shown(collector):
    collector.awaits_release = True
    with pytest.raises(UsageError, match="locked"):
        read(collector)
