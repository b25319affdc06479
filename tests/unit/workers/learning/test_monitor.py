"""Comparisons and drift with a real store. Version N of the model calls numbers above N high."""

from itertools import count

import numpy as np
import pytest

from agent.drivers.system.clock import wall_s
from agent.foundation.errors import Busy, UsageError
from agent.streams.answers import Result
from agent.wire.internal.learning_messages import Candidate, CollectionTerms, TappedRequest, Watched
from agent.wire.membership_records import Comparison
from agent.workers.learning.collector import Collector
from agent.workers.learning.monitor import Monitor
from agent.workers.learning.observations import Observation
from agent.workers.learning.pictures import Picture
from agent.workers.learning.shadow import UNLABELLED_MAX

COMPARING, IDLE = Watched("d", "m:200", Candidate("m", "100", "200", "holder")), Watched("d", "m:200")
NUMBERS = count()


def result(given, version, confidence=0.9):
    value = given.pixels().mean() if isinstance(given, Picture) else given["x"]
    return Result(None, "high" if value > version else "low", confidence)


def seen(given, source="", at=None, confidence=0.9):
    given, name = given if isinstance(given, Picture) else {"x": given}, str(next(NUMBERS))
    request = TappedRequest(name, "app", "m", "200", name.encode(), b"", source=source)
    return Observation(request, 0, given, result(given, 200, confidence), at=at or wall_s())


class Rig:
    def __init__(self, folder):
        self.folder, self.store, self.failure = folder, None, None
        self.restart(IDLE)

    def restart(self, watched=COMPARING):
        if self.store:
            self.store.close()
        self.collector = Collector(CollectionTerms("d", "m"), self.folder)
        self.store, self.monitor = self.collector.store, Monitor(self.collector, self)
        self.monitor.follow(watched, wall_s())

    async def ask(self, _, given, pins):
        if self.failure and pins == ("m:100",):
            raise self.failure
        return result(given, int(pins[0].removeprefix("m:")))

    async def send(self, *inputs, source=""):
        for one in inputs:
            self.monitor.observe([seen(one, source)])
        while await self.monitor.compare_next():
            pass
        self.monitor.follow(COMPARING, wall_s())
        return self.monitor.status()["comparisons"][0]

    async def feed_back(self, values, label):
        for one in self.collector.add([await self.collector.prepared(seen(x), "feedback") for x in values]):
            self.store.set_label(one.id, label, "application", wall_s())

    def label(self, label):
        for one in self.store.queue(None, 100):
            self.store.set_label(one.id, label, "person", wall_s())


@pytest.fixture
def rig(tmp_path):
    made = Rig(tmp_path)
    made.restart()
    yield made
    made.store.close()


async def test_disputes_are_held_out_until_the_verdict_also_across_a_restart(rig):
    assert (await rig.send(1, 101, 102, 103, 104, 201))["unlabelled"] == 4
    rig.label("high")
    rig.restart()
    assert (await rig.send(104, 105, 106, 107)).items() >= {"wins": 4, "unlabelled": 3}.items()
    rig.label("high")
    assert (await rig.send())["verdict"] == Comparison.BETTER
    assert not [sample for sample in rig.store.labelled() if not sample.held_for]
    rig.restart(IDLE)
    assert (
        len([sample for sample in rig.store.labelled() if not sample.held_for])
        == rig.monitor.status()["comparisons"][0]["wins"]
        == 7
    )


async def test_rows_that_the_candidate_may_have_been_trained_on_do_not_count(rig):
    rig.monitor.follow(Watched("d", "m:200", Candidate("m", "0", "200", "earlier")), wall_s())
    await rig.feed_back([*range(101, 120), 300], "high")
    rig.restart()
    await rig.feed_back(range(101, 121), "high")
    assert (await rig.send(*range(101, 120))).items() >= {"wins": 1, "unlabelled": 0}.items()


async def test_feedback_that_only_corrects_decides_nothing(rig):
    await rig.feed_back(range(101, 120), "high")
    assert (await rig.send())["wins"] == 0
    await rig.feed_back([1], "low")
    assert (await rig.send())["wins"] == 7


async def test_feedback_counts_while_the_held_samples_get_no_labels(rig):
    assert (await rig.send(*range(101, 160)))["unlabelled"] == UNLABELLED_MAX
    await rig.feed_back(range(160, 170), "low")
    assert (await rig.send())["verdict"] == Comparison.NOT_BETTER


async def test_similar_pictures_and_neighbouring_frames_count_once(rig):
    one, *others = np.random.default_rng(0).integers(0, 250, (4, 32, 32, 3), np.uint8)
    assert (await rig.send(Picture(one), Picture(one + 1)))["unlabelled"] == 1
    rig.restart()
    assert (await rig.send(Picture(one + 2)))["unlabelled"] == 1
    assert (await rig.send(*map(Picture, others), source="door"))["unlabelled"] == 2


@pytest.mark.parametrize(("failure", "losses"), [(UsageError("no"), 1), (Busy("later"), 0)])
async def test_a_candidate_loses_by_its_errors_but_not_by_a_busy_site(rig, failure, losses):
    rig.failure = failure
    await rig.send(1)
    rig.label("low")
    assert (await rig.send())["losses"] == losses


async def test_forgetting_a_sample_forgets_its_dispute(rig):
    await rig.send(150)
    rig.collector.forget(rig.store.samples())
    assert b'"high"' not in (rig.folder / "samples.db").read_bytes()


def test_drift_raises_the_sampling_rate_until_another_version_serves(rig):
    for hour, confidence in enumerate([0.9] * 168 + [0.5] * 3, start=1):
        rig.monitor.observe([seen(1, at=hour * 3600, confidence=confidence)] * 20)
    rig.monitor.follow(IDLE, 171 * 3600)
    assert not rig.collector.is_boosted
    rig.restart(IDLE)
    assert rig.collector.is_boosted
    rig.monitor.follow(Watched("d", "m:100"), wall_s())
    assert not rig.collector.is_boosted
