"""Comparisons on the readings of a cold room, with a real store."""

import math
from dataclasses import replace
from random import Random

import pytest

from agent.drivers.system.clock import wall_s
from agent.features.learning.logic.learning_messages import Candidate, TappedRequest, WatchedVersions
from agent.features.learning.logic.sampling import DAY_S
from agent.features.learning.workers import candidate_checks
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.monitor import Monitor
from agent.features.learning.workers.observations import Observation
from agent.features.learning.workers.shadow import QUIET_S, WITHHELD_S_MAX
from agent.foundation.errors import Busy, UsageError
from agent.logic.serving.model_answers import Result
from agent.wire.internal.collected_data import CollectionTerms
from agent.wire.membership_records import Comparison
from agent.wire.origin import Origin
from tests.unit.features.learning.workers.test_collector import written

TERMS = CollectionTerms("d", "m", classes=("ok", "failing"), feedback_days=30, silence="ok")
KINDS = {"ok": {}, "ice": {"coil": -10}, "dead": {"air": 12, "amps": -12}, "defrost": {"air": 12}}
VERSIONS = {
    "supplier": lambda row: row["air"] > 6,
    "both": lambda row: row["air"] > 6 or row["coil"] < -5,
    "ice": lambda row: row["coil"] < -5,
    "by-amps": lambda row: row["amps"] < -6 or row["coil"] < -5,
    "pair": lambda row: row["air"] > 6 and row["amps"] < -6,
}


class Room:
    def __init__(self, folder):
        self.folder, self.random, self.hour, self.later_s, self.collector = folder, Random(0), 0, 0, None
        self.watched, self.terms = WatchedVersions("d", "m:supplier"), TERMS
        self.restart()

    def restart(self):
        if self.collector:
            self.collector.close()
        self.collector = Collector(self.terms, self.folder)
        self.collector.store._db.execute("pragma synchronous = off")
        self.monitor = Monitor(self.collector, self)

    async def ask(self, _, cells, pins, *__):
        if "air" not in cells:
            raise UsageError("the column air is missing")
        return Result(None, TERMS.classes[VERSIONS[pins[0].removeprefix("m:").partition(".")[0]](cells)])

    def offer(self, version, served="supplier", **more):
        candidate = Candidate("m", version, served, version, metric="f1", **{"is_from_job": True} | more)
        self.watched = replace(self.watched, candidate=candidate)
        return self.follow()

    async def log(self, *kinds, hours=2, rest=6, is_complete=True):
        """Add the labelled readings of some failures, with usual ones before each."""
        drafts = []
        for kind in [step for failure in kinds for step in ["ok"] * rest + [failure] * hours]:
            cells = {name: self.random.gauss(KINDS[kind].get(name, 0), 1) for name in ("air", "coil", "amps")}
            self.hour += 1
            name, at = str(self.hour), 3600.0 * self.hour
            request = TappedRequest(
                name, "s", "m", "1", name.encode(), b"", source="rooms", device="r1", measured_at=at
            )
            seen = Observation(request, 0, cells, await self.ask("m", cells, ("m:supplier",)), at=wall_s())
            self.collector.choose_waiting([seen])
            draft = await self.collector.prepared(seen, "feedback")
            label = "ok" if kind in ("ok", "defrost") else "failing"
            drafts.append(draft._replace(sample=replace(draft.sample, label=label, is_settled=True)))
        if is_complete:
            self.collector.declare_complete(3600.0 * self.hour + 1)
        self.collector.add(drafts)

    def follow(self, after_s=0):
        self.later_s += after_s
        self.monitor.follow(self.watched, wall_s() + self.later_s)
        return next(iter(self.monitor.status()["comparisons"]), None)

    async def compare(self):
        self.follow()
        while await self.monitor.compare_next():
            pass
        self.follow()
        return self.follow(QUIET_S)

    def for_jobs(self):
        self.follow()
        return len(written(self.collector) or ())


@pytest.fixture
def room(tmp_path, monkeypatch):
    monkeypatch.setattr(candidate_checks, "SAMPLES_PER_S", math.inf)
    made = Room(tmp_path / "d")
    yield made
    made.collector.close()


async def test_each_failure_is_one_case_and_the_report_says_what_was_found(room):
    room.offer("both")
    await room.log("ice", "dead", "ice", "defrost", hours=30, rest=12)
    report = await room.compare()
    assert (report["verdict"], report["wins"], report["losses"], report["labels"]) == (Comparison.RUNNING, 2, 0, 168)
    assert report["failures"]["summary"] == [
        "version both found 3 of 3 failures, with 1 false alarm a week; it stayed in a false alarm for 1 day",
        "version supplier found 1 of 3 failures, with 1 false alarm a week; it stayed in a false alarm for 1 day",
    ]
    newest, _ = room.monitor.review()["disputes"]
    assert newest.items() >= {"device": "r1", "readings": 30, "served": "ok", "candidate_alarms": 30}.items()


async def test_a_complete_log_counts_although_it_confirms_no_alarm(room):
    room.offer("ice")
    await room.log(*["defrost", "ice"] * 15, is_complete=False)
    assert "one-sided" in (await room.compare())["obstacle"]
    room.collector.declare_complete(3600.0 * room.hour + 1)
    room.restart()
    assert not room.collector.bias()
    assert (await room.compare())["verdict"] == Comparison.BETTER


async def test_jobs_get_labels_once_the_candidate_is_scored_on_them_also_after_a_restart(room):
    await room.log("ice")
    room.offer("both")
    await room.log(*["ice"] * 7)
    assert room.for_jobs() == 8
    room.restart()
    assert len(written(room.collector)) == 8
    await room.compare()
    assert room.for_jobs() == 64


async def test_a_candidate_that_does_not_load_keeps_labels_from_jobs_only_for_a_while(room):
    room.offer("both", is_ready=False)
    await room.log(*["ice"] * 7)
    assert room.for_jobs() == 0
    room.follow(WITHHELD_S_MAX + 1)
    assert room.for_jobs() == 56


async def test_the_labels_that_prove_a_candidate_start_no_cycle_before_it_serves(room):
    room.offer("both")
    await room.log(*["ice"] * 20)
    assert (await room.compare())["verdict"] == Comparison.BETTER
    assert room.for_jobs() == 0
    room.watched = WatchedVersions("d", "m:supplier", is_switching=True)
    assert room.for_jobs() == 0
    room.watched = WatchedVersions("d", "m:both")
    assert room.for_jobs() == 160


async def test_labels_that_no_job_has_read_count_for_the_next_candidate(room):
    room.offer("both.1")
    await room.log(*["ice"] * 20)
    room.offer("both.2")
    room.restart()
    assert (await room.compare())["verdict"] == Comparison.BETTER


@pytest.mark.parametrize(("last", "verdict"), [("both", Comparison.BETTER), ("supplier", Comparison.RUNNING)])
async def test_evidence_adds_up_over_weekly_candidates_but_not_for_one_that_misses_the_failures(room, last, verdict):
    for week, version in enumerate(("both", "both", last)):
        room.offer(f"{version}.{week}")
        room.restart()
        await room.log(*["ice"] * 5, "ok", rest=10)
        report = await room.compare()
    assert (report["verdict"], report["failures"]["candidate"]["failures"]) == (verdict, 15)


def shrink(room, samples_max):
    room.terms = replace(TERMS, samples_max=samples_max)
    room.restart()
    room.collector._sources = (Origin("source", "rooms"),)


async def test_failures_go_on_counting_when_a_full_data_set_has_dropped_their_readings(room):
    for week in range(4):
        room.offer(f"both.{week}")
        shrink(room, 150)
        await room.log(*["ice"] * 4, "ok", rest=20)
        report = await room.compare()
    assert (report["verdict"], report["wins"]) == (Comparison.BETTER, 16)
    assert report["failures"]["candidate"]["failures"] == 4
    assert (
        "the candidates found 12 of 12 further failures and version supplier found 0"
        in report["failures"]["summary"][-1]
    )


async def test_a_long_failure_whose_readings_give_way_one_by_one_stays_one_case(room):
    shrink(room, 100)
    room.offer("both")
    await room.log("ice", hours=40, rest=20)
    for _ in range(30):
        await room.log("ok", hours=1, rest=4)
        assert (report := await room.compare())["wins"] == 1
    assert report["failures"]["candidate"]["failures"] == 0
    room.collector.forget(room.collector.store.oldest(math.inf, 1))
    assert (await room.compare())["wins"] == 0, "an erasure reaches the stored cases"


async def test_the_report_says_that_failures_gave_way_before_they_were_scored(room):
    shrink(room, 100)
    room.offer("both")
    await room.log(*["ice"] * 8, rest=20)
    assert "lower its `samples_per_day`" in (await room.compare())["failures"]["summary"][-1]


async def test_a_declined_candidate_passes_on_nothing(room):
    room.offer("both.1")
    await room.log(*["ice"] * 7)
    await room.compare()
    room.monitor.decide("both.1", is_accepted=False, is_trial=False)
    room.offer("both.2")
    assert (await room.compare())["labels"] == 0


@pytest.mark.parametrize("end", ["time", "required case"])
async def test_a_candidate_that_has_not_lost_on_the_labels_leaves_its_evidence(room, tmp_path, end):
    room.offer("both.1")
    await room.log(*["ice"] * 7)
    await room.compare()
    if end == "time":
        report = room.follow(61 * 86_400)
        room.later_s = 0
    else:
        (file := tmp_path / "cases.csv").write_text("air,coil,amps,label\n0,0,0,failing\n")
        room.offer("both.1", required_cases=str(file))
        report = await room.compare()
    assert report["verdict"] == Comparison.NOT_BETTER
    room.offer("both.2")
    assert (await room.compare())["wins"] == 7


def test_a_person_can_replace_a_served_version_that_does_not_load(room):
    room.offer("both")
    with pytest.raises(UsageError, match="cannot be accepted now"):
        room.monitor.decide("both", is_accepted=True, is_trial=False)
    assert "the served version does not load" in room.offer("both", is_served_refused=True)["obstacle"]
    room.monitor.decide("both", is_accepted=True, is_trial=False)
    assert room.follow()["verdict"] == Comparison.BETTER


@pytest.mark.parametrize(("label", "verdict"), [("ok", Comparison.RUNNING), ("failing", Comparison.NOT_BETTER)])
async def test_the_required_cases_hold_although_the_served_version_does_not_load(
    room, tmp_path, monkeypatch, label, verdict
):
    def refuse(_):
        raise Busy("it is not loaded")

    await room.log("ice", rest=30)
    monkeypatch.setitem(VERSIONS, "supplier", refuse)
    (file := tmp_path / "cases.csv").write_text(f"air,coil,amps,label\n0,0,0,{label}\n")
    room.offer("both", is_served_refused=True, required_cases=str(file))
    with pytest.raises(UsageError, match="cannot be accepted now"):
        room.monitor.decide("both", is_accepted=True, is_trial=True)
    assert (await room.compare())["verdict"] == verdict
    if label == "ok":
        assert room.monitor.decide("both", is_accepted=True, is_trial=False)["version"] == "both"


async def test_the_rest_of_a_failure_that_the_candidate_was_trained_on_does_not_count(room):
    await room.log("ice")
    room.offer("both")
    await room.log("ice", rest=0)
    await room.log("ice", rest=60)
    assert (await room.compare())["wins"] == 1


async def test_forgotten_readings_leave_no_scores_and_no_cases(room):
    room.offer("both")
    await room.log(*["ice"] * 7)
    await room.compare()
    room.collector.forget(room.collector.store.samples())
    assert (room.collector.store.scores(), room.monitor.review()["disputes"]) == ({}, [])


async def test_a_candidate_that_has_forgotten_an_alarm_is_not_accepted_however_often_it_wins(room):
    room.offer("ice")
    await room.log(*["ice"] * 25)
    report = await room.compare()
    assert (report["verdict"], report["wins"]) == (Comparison.RUNNING, 25)
    assert "lacks alarms" in report["obstacle"]
    (lost,) = room.monitor.review()["lost_alarms"]
    assert lost["symptom"] == "air is high"
    assert room.for_jobs() == 200
    await room.log("defrost", hours=1)
    assert (await room.compare())["verdict"] == Comparison.RUNNING, "one label refutes nothing"
    await room.log("defrost")
    assert (await room.compare())["verdict"] == Comparison.BETTER


@pytest.mark.parametrize(
    ("version", "is_from_job", "earlier", "verdict"),
    [
        pytest.param("by-amps", True, "dead", Comparison.BETTER, id="labels show that it finds them in another way"),
        pytest.param("ice", True, "dead", Comparison.RUNNING, id="labels confirm the alarm that it lacks"),
        pytest.param("by-amps", True, "ok", Comparison.RUNNING, id="nothing shows it"),
        pytest.param("by-amps", False, "ok", Comparison.BETTER, id="a pushed version has alarms of its own"),
        pytest.param("ice", False, "ok", Comparison.RUNNING, id="a pushed version knows only what the labels have"),
    ],
)
async def test_a_candidate_may_find_a_failure_by_other_sensors(room, version, is_from_job, earlier, verdict):
    await room.log(earlier, "ok", hours=4, rest=12)
    room.offer(version, is_from_job=is_from_job)
    await room.compare()
    await room.log(*["ice"] * 25)
    assert (await room.compare())["verdict"] == verdict


async def test_an_alarm_that_takes_two_sensors_is_missed_too(room):
    room.offer("ice", served="pair")
    await room.log(*["ice"] * 25)
    await room.compare()
    assert [lost["symptom"] for lost in room.monitor.review()["lost_alarms"]] == ["air is high and amps is low"]


async def test_a_candidate_that_gets_a_required_case_wrong_is_declined(room, tmp_path):
    (file := tmp_path / "cases.csv").write_text("air;coil;amps;label\n0,5;0;0;ok\n12,5;0;-12;failing\n")
    room.offer("ice", required_cases=str(file))
    report = await room.compare()
    assert (report["verdict"], report["reason"]) == (
        Comparison.NOT_BETTER,
        "it gets 1 of the 2 required cases wrong: line 3",
    )


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (None, "is no file"),
        ("air,coil,amps\n1,2,3\n", "has no column label"),
        ("air,coil,amps,label\n1,2,3,borken\n", "line 2: unknown class"),
        ("coil,amps,label\n2,3,ok\n", "does not take line 2"),
    ],
)
async def test_nobody_accepts_a_candidate_until_the_required_cases_can_be_checked(room, tmp_path, text, problem):
    file = tmp_path / "cases.csv"
    if text:
        file.write_text(text)
    room.offer("both", required_cases=str(file))
    await room.log(*["ice"] * 20)
    assert "cannot be checked" in (await room.compare())["obstacle"]
    assert problem in room.monitor.review()["problem"]
    with pytest.raises(UsageError, match="cannot be accepted"):
        room.monitor.decide("both", is_accepted=True, is_trial=False)
    file.write_text("air,coil,amps,label\n12,0,-12,failing\n")
    assert (await room.compare())["verdict"] == Comparison.BETTER


@pytest.mark.parametrize("is_ready", [False, True])
async def test_a_missing_file_of_required_cases_is_named_before_any_check_has_run(room, tmp_path, is_ready):
    await room.log("ice")
    room.offer("both", required_cases=str(file := tmp_path / "cases.csv"), is_ready=is_ready)
    assert str(file) in room.monitor.review()["problem"]
    with pytest.raises(UsageError) as refusal:
        room.monitor.decide("both", is_accepted=True, is_trial=True)
    assert str(file) in refusal.value.why
    await room.compare()
    file.write_text("air,coil,amps,label\n12,0,-12,failing\n")
    assert not room.monitor.review()["problem"]


@pytest.mark.parametrize(("is_accepted", "verdict"), [(True, Comparison.BETTER), (False, Comparison.NOT_BETTER)])
async def test_a_persons_verdict_is_for_one_version_and_survives_a_restart(room, is_accepted, verdict):
    room.offer("both")
    with pytest.raises(UsageError, match="cannot be accepted"):
        room.monitor.decide("both", is_accepted=True, is_trial=False)
    await room.log(*["ice"] * 7)
    await room.compare()
    with pytest.raises(UsageError, match="the candidate is version both"):
        room.monitor.decide("older", is_accepted=is_accepted, is_trial=False)
    room.monitor.decide("both", is_accepted=is_accepted, is_trial=True)
    assert room.follow()["verdict"] == Comparison.RUNNING
    room.monitor.decide("m:both", is_accepted=is_accepted, is_trial=False)
    room.restart()
    report = room.follow(100 * DAY_S)
    assert (report["verdict"], report["reason"][:12]) == (verdict, "a person has")
    with pytest.raises(UsageError, match="no candidate"):
        room.monitor.decide("both", is_accepted=not is_accepted, is_trial=False)
