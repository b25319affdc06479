"""Quality from a real store."""

from itertools import count

import orjson
import pytest

from agent.features.learning.drivers.sample_store import Sample
from agent.features.learning.logic.learning_messages import TappedRequest, WatchedVersions
from agent.features.learning.logic.sampling import DAY_S
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.observations import Observation
from agent.features.learning.workers.quality_watch import QualityWatch
from agent.logic.serving.model_answers import Result
from agent.wire.internal.collected_data import CollectionTerms

NUMBERS = count()


class Rig:
    def __init__(self, folder, first_day=20_000):
        self.collector, self.first_day = Collector(CollectionTerms("d", "m"), folder), first_day
        self.store, self.watch = self.collector.store, QualityWatch(self.collector)

    def at(self, day):
        return (self.first_day + day) * DAY_S

    def add(self, day, pairs, version="1", labeller="person", reason="random", **more):
        with self.store.transaction():
            for answer, label in pairs:
                name = f"s{next(NUMBERS)}"
                self.store.add(Sample(name, self.at(day), reason, version, cells={"x": 1}, answer=answer, **more))
                self.store.set_label(name, label, labeller, self.at(day))

    def answer(self, day, answers, source=""):
        request = TappedRequest("r", "app", "m", "1", b"", b"", source=source)
        self.watch.observe([Observation(request, 0, {}, Result(None, label), at=self.at(day)) for label in answers])

    def look(self, day, serving="m:1", metric=""):
        self.watch.follow(WatchedVersions("d", serving, metric=metric), self.at(day))
        return orjson.loads(orjson.dumps(self.watch.details()))

    def collapse(self, labeller="person"):
        """A new version each day, of which the last two find no fraud."""
        with self.store.transaction():
            for day in range(10):
                pairs = [("ok", "ok")] * 20 + [("fraud" if day < 8 else "ok", "fraud")] * 10
                self.add(day, pairs, str(day), labeller)
                self.answer(day, [answer for answer, _ in pairs] * 2)
        return self.look(10)


@pytest.fixture
def rig(tmp_path):
    made = Rig(tmp_path)
    yield made
    made.store.close()


def kinds(quality):
    return {(alert["kind"], alert["name"]) for alert in quality["alerts"]}


def test_a_day_and_a_version_without_failures_have_no_f1(rig):
    rig.add(0, [("ok", "ok")] * 9, "1")
    rig.add(3, [("ok", "ok")] * 8 + [("failing", "failing")], "2")
    found = rig.look(4, metric="f1")
    assert [(row["version"], row["value"]) for row in found["versions"]] == [("2", 1), ("1", None)]
    assert [(row["value"], row["recalls"]["ok"]) for row in found["history"]] == [(None, 1), (1, 1)]


def test_a_fall_across_daily_versions_alerts_also_after_a_restart(rig):
    found = rig.collapse()
    assert kinds(found) == {("metric", ""), ("recall", "fraud"), ("share", "fraud"), ("share", "ok")}
    assert [(row["version"], row["value"]) for row in found["versions"][:3]] == [("9", 0.5), ("8", 0.5), ("7", 1)]
    rig.watch = QualityWatch(rig.collector)
    assert rig.look(10) == found


def test_late_and_corrected_labels_count_for_the_day_and_version_of_the_request(rig):
    rig.add(5, [("a", "a")], "2")
    rig.look(6)
    rig.store.add(Sample("late", rig.at(0), "random", "1", cells={}, answer="a"))
    for day, label, value in ((7, "b", 0), (8, "a", 1)):
        rig.store.set_label("late", label, "person", rig.at(day))
        found = rig.look(day, "m:3")
        assert [(row["at"], row["value"]) for row in found["history"]] == [(rig.at(0), value), (rig.at(5), 1)]
        assert [(row["version"], row["labels"]) for row in found["versions"]] == [("2", 1), ("1", 1)]


def test_a_collapse_in_the_first_minutes_alerts(rig):
    rig.add(0, [("a", "a")] * 30)
    rig.add(0.001, [("b", "a")] * 20)
    assert ("recall", "a") in kinds(rig.look(0.002))


def test_figures_outlive_eviction_but_not_forgetting(rig):
    before = rig.collapse()
    rig.collector.terms = CollectionTerms("d", "m", samples_max=5)
    rig.collector.tidy(rig.at(10))
    rig.look(10.5)
    rig.watch = QualityWatch(rig.collector)
    assert (rig.store.count, rig.look(10.5)) == (5, before)
    rig.collector.forget([next(rig.store.samples())])
    assert rig.look(10.5)["versions"][0]["labels"] == 29
    rig.collector.forget(rig.store.samples())
    assert rig.look(11)["versions"] == []
    assert b"fraud" not in (rig.store.folder / "samples.db").read_bytes()


def test_disputes_are_left_out_doubts_are_weighted_and_a_teachers_labels_stay_apart(rig):
    rig.add(0, [("a", "a")] * 3)
    rig.add(0, [("b", "a")] * 4, reason="doubt", weight=0.25)
    rig.add(0, [("b", "a")] * 9, reason="disputed")
    rig.add(0, [("b", "a")], labeller="model")
    assert {row["is_model_labelled"]: row["value"] for row in rig.look(1)["versions"]} == {False: 0.75, True: 0}


def test_one_sided_feedback_gives_no_figures(rig):
    rig.add(0, [("ok", "fraud")] * 40, labeller="application", reason="feedback")
    with rig.store.transaction():
        for number in range(200):
            rig.store.add(Sample(f"silent{number}", rig.at(0), "random", cells={}, answer="ok"))
    again = Rig(rig.store.folder)
    assert again.collector.bias()
    assert again.look(1)["versions"] == []
    again.store.close()


def test_the_versions_of_called_models_are_told_apart(rig):
    for day in (0, 1):
        rig.look(day, f"inner:{day} m:1")
        rig.add(day + 0.5, [("a", "a")])
    assert [row["version"] for row in rig.look(2)["versions"]] == ["1 inner:1", "1 inner:0"]


def test_a_streams_frames_count_once_a_minute(rig):
    for day, label in [(0, "a")] * 9 + [(0.01, "b")]:
        rig.answer(day, [label], "door")
    assert rig.look(1)["shares"]["a"] == [[rig.at(0), 0.5]]


def test_the_status_stays_small_with_a_thousand_classes_and_has_the_weakest(rig):
    rig.add(0, [(f"class {number % 999}", f"class {number}") for number in range(1000)])
    assert len(rig.look(1)["all_classes"][0]["recalls"]) == 1000
    assert rig.watch.status()["versions"][0]["recalls"]["class 999"] == 0
    assert len(orjson.dumps(rig.watch.status())) < 1000


@pytest.mark.parametrize("metric", ["mae", "rmse"])
@pytest.mark.parametrize("day", [3, 11])
def test_a_mistyped_number_ends_no_alert(rig, metric, day):
    rig.collector._model["task"] = "value"
    for past in range(12):
        rig.add(past, [(100.0, 100.0 + (1 + number % 3) * (1 if past < 9 else 4)) for number in range(60)])
    assert kinds(rig.look(12, metric=metric)) == {("metric", "")}
    rig.add(day, [(100.0, 102_000.0)])
    assert kinds(rig.look(12.1, metric=metric)) == {("metric", "")}


def test_a_misspelt_class_ends_no_alert(rig):
    for day in range(12):
        rig.add(day, [("ok", "ok")] * 40 + [("fraud", "fraud")] * 20 + [("fraud" if day < 9 else "ok", "fraud")] * 20)
    rig.add(3, [("ok", "fruad")])
    assert ("metric", "") in kinds(rig.look(12))
