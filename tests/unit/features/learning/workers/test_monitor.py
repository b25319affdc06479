"""Comparisons and drift with a real store. Version N of the model calls numbers above N high."""

from dataclasses import replace

import numpy as np
import pytest

from agent.drivers.system.clock import wall_s
from agent.features.learning.logic.learning_messages import Candidate, TappedRequest, WatchedVersions
from agent.features.learning.logic.sampling import DAY_S
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.images import RequestImage
from agent.features.learning.workers.monitor import RESULTS_MAX, Monitor
from agent.features.learning.workers.observations import Observation
from agent.features.learning.workers.shadow import QUIET_S, UNLABELLED_MAX
from agent.foundation.errors import AtollError, Busy, UsageError
from agent.logic.serving.model_answers import Result
from agent.wire.internal.collected_data import CollectionTerms
from agent.wire.membership_records import Comparison
from agent.wire.origin import Origin

COMPARING, IDLE = WatchedVersions("d", "m:200", Candidate("m", "100", "200", "holder")), WatchedVersions("d", "m:200")
INPUTS = {}


def result(given, version, confidence=0.9):
    value = given.pixels().mean() if isinstance(given, RequestImage) else given["x"]
    return Result(None, "high" if value > version else "low", confidence)


def seen(given, source="", at=None, confidence=0.9):
    given, name = given if isinstance(given, RequestImage) else {"x": given}, str(len(INPUTS))
    INPUTS[name] = given
    request = TappedRequest(name, "app", "m", "200", name.encode(), b"", source=source)
    return Observation(request, 0, given, result(given, 200, confidence), at=at or wall_s())


class Rig:
    def __init__(self, folder):
        self.folder, self.store, self.failure, self.later_s = folder, None, None, 0
        self.restart(IDLE)

    def restart(self, watched=COMPARING):
        if self.store:
            self.store.close()
        self.collector = Collector(CollectionTerms("d", "m", classes=("low", "high")), self.folder)
        self.store, self.monitor = self.collector.store, Monitor(self.collector, self)
        self.store._db.execute("pragma synchronous = off")
        self.follow(watched)

    def follow(self, watched=None, after_s=0):
        self.watched, self.later_s = watched or self.watched, self.later_s + after_s
        self.monitor.follow(self.watched, wall_s() + self.later_s)
        return next(iter(self.monitor.status()["comparisons"]), None)

    async def ask(self, _, given, pins, *__):
        return result(given, int(pins[0].removeprefix("m:")))

    async def replay(self, request, pins, *_):
        if self.failure and pins == ("m:100",):
            if isinstance(self.failure, Result):
                return [self.failure]
            raise self.failure
        return [await self.ask("m", INPUTS[request.id], pins)]

    async def refusal(self, *_):
        return "it takes y"

    async def send(self, *inputs, source="", pause_s=QUIET_S):
        for given in inputs:
            self.monitor.observe([seen(given, source)])
        self.follow()
        while await self.monitor.compare_next():
            pass
        return self.follow(after_s=pause_s)

    async def feed_back(self, values, high_from=100, at=None):
        drafts = [await self.collector.prepared(seen(x, at=at), "feedback") for x in values]
        self.label(high_from, self.collector.add(drafts), "application")

    def label(self, high_from=100, samples=None, labeller="person"):
        for sample in samples or self.store.queue(None, 100):
            self.store.set_label(sample.id, result(sample.cells, high_from).label, labeller, wall_s())

    def for_jobs(self):
        return sum(not sample.held_for for sample in self.store.labelled())


@pytest.fixture
def rig(tmp_path):
    INPUTS.clear()  # the ids of requests choose the reserve
    made = Rig(tmp_path)
    made.restart()
    yield made
    made.store.close()


def traffic(size, seed=0):
    return np.random.default_rng(seed).uniform(0, 300, size).tolist()


def comparing(**changes):
    return replace(COMPARING, candidate=replace(COMPARING.candidate, **changes))


async def test_a_person_labels_disputes_across_a_restart_and_jobs_get_them_at_once(rig):
    assert (await rig.send(1, 101, 102, 103, 201))["unlabelled"] == 3
    rig.label()
    assert rig.for_jobs() == 3
    rig.restart()
    assert (await rig.send(103, 105)).items() >= {"wins": 3, "unlabelled": 1}.items()
    assert (await rig.send(*traffic(200)))["unlabelled"] == UNLABELLED_MAX
    rig.label()
    await rig.send()
    await rig.send(*traffic(100, 1))
    rig.label()
    assert (report := await rig.send())["verdict"] == Comparison.BETTER
    rig.restart()
    assert await rig.send() == report


async def test_late_labels_count_for_requests_from_before_the_candidate(rig):
    await rig.feed_back(traffic(100), at=wall_s() - 7 * DAY_S)
    assert (await rig.send()).items() >= {"verdict": Comparison.BETTER, "labels": 100, "candidate_value": 1}.items()


async def test_rows_that_the_candidate_may_have_been_trained_on_do_not_count_and_others_count_once(rig):
    await rig.feed_back(traffic(20))
    rig.follow(comparing(holder="next"))
    await rig.feed_back(traffic(70) * 2)
    assert (await rig.send(*traffic(20))).items() >= {"labels": 50, "unlabelled": 0}.items()


async def test_disputes_of_an_earlier_candidate_do_not_count(rig):
    await rig.send(101, 102)
    rig.follow(comparing(holder="next"))
    rig.label()
    assert (await rig.send())["labels"] == 0


async def test_evidence_adds_up_over_candidates_that_follow_each_other_quickly(rig):
    for cycle in range(1, 13):
        rig.follow(comparing(holder=str(cycle)))
        await rig.feed_back(traffic(20, cycle))
        if (report := await rig.send())["verdict"] != Comparison.RUNNING:
            break
        assert rig.for_jobs() >= 8 * cycle
    assert report["verdict"] == Comparison.BETTER
    assert rig.for_jobs() == 20 * cycle


async def test_the_reserve_is_limited_and_goes_to_jobs_when_no_candidate_comes(rig):
    for holder in "abcd":
        rig.follow(comparing(holder=holder))
    await rig.feed_back(traffic(100))
    rig.collector.terms = replace(rig.collector.terms, samples_max=100)
    rig.follow(comparing(holder="e"))
    rig.restart(IDLE)
    assert rig.for_jobs() == 80
    rig.follow(after_s=2 * DAY_S)
    assert rig.for_jobs() == 100


async def test_sorted_labels_do_not_decide_by_their_first_part(rig):
    await rig.feed_back(traffic(100))
    assert (await rig.send(pause_s=0))["verdict"] == Comparison.RUNNING
    await rig.feed_back(traffic(400, 1), high_from=200)
    assert (await rig.send())["verdict"] == Comparison.NOT_BETTER


async def test_feedback_that_only_corrects_decides_nothing(rig):
    rows = [seen(x) for x in traffic(240)]
    rig.collector._counts.answered([row.result.label for row in rows], rows[0].at)
    drafts = [await rig.collector.prepared(row, "feedback") for row in rows if 100 < row.input["x"] <= 200]
    corrected = {"label": "high", "labeller": "application"}
    rig.collector.add([draft._replace(sample=replace(draft.sample, **corrected)) for draft in drafts])
    assert (report := await rig.send())["wins"] == 0
    assert "one-sided" in report["obstacle"]


async def test_feedback_counts_while_the_held_samples_get_no_labels(rig):
    assert (await rig.send(*range(101, 160)))["unlabelled"] == UNLABELLED_MAX
    await rig.feed_back(traffic(100), high_from=200)
    assert (await rig.send())["verdict"] == Comparison.NOT_BETTER


@pytest.mark.parametrize(("high_from", "verdict"), [(200, Comparison.BETTER), (100, Comparison.NOT_BETTER)])
async def test_the_previous_version_is_judged_by_later_labels_beside_a_new_candidate(rig, high_from, verdict):
    await rig.feed_back(traffic(100))
    await rig.send()
    previous = Candidate("m", "200", "100", "back", is_previous=True)
    rig.restart(WatchedVersions("d", "m:100", Candidate("m", "99", "100", "next"), previous=previous))
    await rig.feed_back(traffic(100, 1), high_from)
    rig.restart(rig.watched)
    await rig.send()
    assert rig.follow(after_s=15 * DAY_S).items() >= {"verdict": Comparison.RUNNING, "labels": 100}.items()
    assert rig.monitor.status()["comparisons"][-1].items() >= {"verdict": verdict, "labels": 100}.items()


async def test_a_comparison_of_an_earlier_release_goes_on_and_waits_for_a_whole_request(rig):
    await rig.feed_back(traffic(100))
    rig.store._db.execute("delete from requests")
    keys = ("model", "version", "served", "holder", "begun_s", "verdict", "wins", "losses", "unlabelled", "obstacle")
    rig.store.set_fact("comparisons", [{key: rig.follow()[key] for key in keys}])
    rig.restart()
    assert "waits for a new request" in (await rig.send())["obstacle"]
    assert (await rig.send(1))["verdict"] == Comparison.BETTER


async def test_a_metric_that_does_not_fit_decides_nothing(rig):
    rig.follow(comparing(metric="mae"))
    await rig.feed_back(traffic(100))
    assert "use balanced_accuracy" in (await rig.send())["obstacle"]
    assert "30 days" in rig.follow(after_s=31 * DAY_S)["reason"]


async def test_days_on_which_the_site_was_closed_do_not_count_against_a_candidate(rig, monkeypatch):
    monkeypatch.setattr("agent.features.learning.workers.shadow.wall_s", lambda: wall_s() + rig.later_s)
    rig.follow(COMPARING)
    rig.follow(after_s=10 * DAY_S)
    rig.later_s += 100 * DAY_S
    rig.restart()
    assert rig.follow(after_s=19 * DAY_S)["verdict"] == Comparison.RUNNING
    assert "it was not measured" in rig.follow(after_s=2 * DAY_S)["reason"]


async def test_similar_pictures_and_neighbouring_frames_count_once(rig):
    one, *others = np.random.default_rng(0).integers(0, 250, (4, 32, 32, 3), np.uint8)
    assert (await rig.send(RequestImage(one), RequestImage(one + 1)))["unlabelled"] == 1
    rig.restart()
    assert (await rig.send(RequestImage(one + 2)))["unlabelled"] == 1
    assert (await rig.send(*map(RequestImage, others), source="door"))["unlabelled"] == 2


@pytest.mark.parametrize(
    ("failure", "reason"),
    [
        (UsageError("secret"), "it takes y"),
        (AtollError("secret"), "it fails on an input that the served version handles"),
        (Result(value=0.5), "it responds with a number instead of a class"),
        (Result(), "it gives no usable prediction for a row that the served version handles"),
        (Busy("later"), ""),
    ],
)
async def test_a_candidate_is_declined_for_a_broken_contract_but_not_for_a_busy_site(rig, failure, reason):
    rig.failure = failure
    report = await rig.send(1)
    assert (report["verdict"], report["reason"]) == (Comparison.NOT_BETTER if reason else Comparison.RUNNING, reason)


async def test_a_forgotten_sample_no_longer_counts(rig):
    await rig.send(150)
    rig.label()
    assert (await rig.send())["wins"] == 1
    rig.collector.forget(rig.store.samples())
    assert (await rig.send())["wins"] == 0


def test_drift_raises_the_sampling_rate_until_another_version_serves(rig):
    for hour, confidence in enumerate([0.9] * 168 + [0.5] * 3, start=1):
        rig.monitor.observe([seen(1, at=hour * 3600, confidence=confidence)] * 20)
    rig.monitor.follow(IDLE, 171 * 3600)
    assert not rig.collector.is_boosted
    rig.restart(IDLE)
    assert rig.collector.is_boosted
    rig.monitor.follow(WatchedVersions("d", "m:100"), wall_s())
    assert not rig.collector.is_boosted


async def test_a_mistyped_number_changes_no_verdict(rig, monkeypatch):
    async def estimate(_, given, pins, *__):
        return Result(value=given["x"] + (1 if pins == ("m:100",) else 5))

    monkeypatch.setattr(rig, "ask", estimate)
    rig.collector.terms, rig.collector._model = replace(rig.collector.terms, classes=()), {"task": "value"}
    rig.follow(comparing(metric="rmse"))
    samples = rig.collector.add([await rig.collector.prepared(seen(x), "feedback") for x in traffic(320)])
    for number, sample in enumerate(samples):
        rig.store.set_label(sample.id, sample.cells["x"] * (1 if number else 1000), "person", wall_s())
    assert (await rig.send())["verdict"] == Comparison.BETTER


async def test_a_person_sees_both_answers_to_each_labelled_dispute(rig):
    await rig.send(1, 150)
    rig.label()
    await rig.send()
    (dispute,) = rig.monitor.review()["disputes"]
    assert dispute.items() >= {"served": "low", "candidate": "high", "label": "high", "outcome": "win"}.items()


async def test_figures_on_a_part_of_the_labels_say_so_and_nobody_can_accept_by_them(rig):
    await rig.send(1)
    await rig.feed_back(traffic(100), high_from=150)
    rig.follow()
    for _ in range(10):
        await rig.monitor.compare_next()
    assert "yet to process 90 of 100" in rig.follow()["obstacle"]
    with pytest.raises(UsageError, match="cannot be accepted now"):
        rig.monitor.decide("100", is_accepted=True, is_trial=True)
    assert "incomplete" not in (await rig.send())["obstacle"]
    rig.monitor.decide("100", is_accepted=True, is_trial=True)


async def test_a_result_keeps_the_residency_of_its_forgotten_samples_while_it_is_shown(rig):
    german = Origin("request", residency=("DE",))
    drafts = [await rig.collector.prepared(seen(x), "feedback") for x in traffic(100)]
    drafts = [draft._replace(sample=replace(draft.sample, derives_from=(german,))) for draft in drafts]
    rig.label(100, rig.collector.add(drafts), "application")
    assert (await rig.send())["verdict"] == Comparison.BETTER
    rig.collector.forget([*rig.store.samples()])
    rig.restart(IDLE)
    assert (rig.store.origins(), rig.monitor.status()["origins"]) == (set(), [german])
    for number in range(RESULTS_MAX):
        rig.follow(comparing(holder=str(number)))
    rig.follow()
    assert rig.monitor.status()["origins"] == []


@pytest.mark.parametrize(("served", "is_missed"), [("200", True), ("100", False)])
async def test_an_accepted_version_that_never_served_is_shown_as_such(rig, served, is_missed):
    await rig.send(101)
    rig.monitor.decide("100", is_accepted=True, is_trial=False)
    rig.follow(replace(IDLE, is_switching=True))
    rig.follow(comparing(version="110", served=served, holder="next"))
    assert ("came before the site had switched" in rig.monitor.status()["comparisons"][1]["reason"]) == is_missed


async def test_a_verdict_on_another_served_version_is_refused(rig):
    await rig.send(101)
    with pytest.raises(UsageError, match="now serves version 200"):
        rig.monitor.decide("100", "300", is_accepted=True, is_trial=False)
    assert rig.follow()["verdict"] == Comparison.RUNNING


async def test_a_decline_keeps_the_labels_but_not_even_reserved_ones_count_again(rig):
    rig.follow(comparing(holder="second"))
    await rig.feed_back(traffic(100))
    assert rig.for_jobs() < 100
    rig.monitor.decide("100", is_accepted=False, is_trial=False)
    rig.follow(IDLE)
    rig.follow(comparing(holder="again"))
    assert ((await rig.send())["labels"], rig.for_jobs()) == (0, 100)
