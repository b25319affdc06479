"""Comparisons on failures that last for hours, with a known truth, for bench_learning.py."""

import asyncio
from collections import Counter
from dataclasses import dataclass, replace
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

from report import Row, row

from agent.features.learning.logic.decision import decide
from agent.features.learning.logic.evidence import Evidence, case_of
from agent.features.learning.logic.failure_decision import add_counts, compare_on_failures, inherit
from agent.features.learning.logic.failures import Reading
from agent.features.learning.logic.learning_messages import Candidate
from agent.features.learning.workers.alarm_regression import AlarmRegressionCheck
from agent.logic.serving.model_answers import Result
from agent.wire.internal.collected_data import CollectionTerms
from agent.wire.membership_records import Comparison

SEEDS = range(2000, 2200)
CLASSES = OK, FAILING = "ok", "failing"
STEP_S, WEEK_READINGS = 4 * 3600, 42
SENSORS = ("air", "coil", "amps", "suction")
TITLES = {
    "worse": "Failures: a slightly worse candidate is accepted",
    "broken": "Failures: a candidate with half the recall is accepted",
    "better": "Failures: a clearly better candidate is accepted",
}
GOALS = {"worse": 5, "broken": 0.5, "better": 80}


class Version(NamedTuple):
    """The chances are those of a whole failure, and of a false alarm of one device in one week."""

    recall: float
    false_alarms: float
    air_max: float = 8.4
    """It raises an alarm above so many standard deviations. That finds the kind which the labels lack."""


SERVED = Version(0.6, 0.1)


@dataclass
class Situation:
    """The candidates are in the order of ``TITLES``."""

    served: Version = SERVED
    candidates: tuple[Version, ...] = (Version(0.58, 0.1), Version(0.3, 0.01), Version(0.9, 0.05))
    metric: str = "f1"
    failures_a_week: float = 10
    weeks: int = 8
    devices: int = 16
    sites: int = 1
    is_retrained_weekly: bool = False
    lacks_a_kind: bool = False
    can_show: bool = True


FEW = Situation(failures_a_week=2.5, devices=4)
SITUATIONS = {
    "8 failures": replace(FEW, failures_a_week=1, can_show=False),
    "40 failures": Situation(failures_a_week=5, devices=8, can_show=False),
    "80 failures": Situation(),
    "80 failures, by balanced accuracy": Situation(metric="balanced_accuracy"),
    "80 failures, and as many false alarms": Situation(
        Version(0.6, 0.6), (Version(0.52, 0.45), Version(0.3, 0.01), Version(0.9, 0.3))
    ),
    "80 failures, and a new candidate each week": Situation(
        failures_a_week=5, weeks=16, devices=8, is_retrained_weekly=True
    ),
    "20 failures at each of four sites": replace(FEW, sites=4),
    # Half of all failures raise the air by 6 to 30 standard deviations, but none of them occurs in these weeks.
    "80 failures, and the labels lack a kind": Situation(
        Version(0.3, 0.1),
        (Version(0.9, 0.1, air_max=23.5), Version(0.6, 0.01, air_max=100), Version(0.9, 0.05)),
        lacks_a_kind=True,
    ),
}


def draw_week(situation: Situation, candidate: Version, week: int, random: Random) -> list[Reading]:
    """A failure lasts 8 to 48 hours, and a false alarm 4 to 24. A version sees all of it or nothing."""
    readings = []
    for device in range(situation.devices):
        rows = [(OK, (OK, OK))] * WEEK_READINGS
        if random.random() < situation.failures_a_week / situation.devices:
            start, length = random.randrange(3, 14), random.randint(2, 12)
            answers = _draw_alarms(situation.served.recall, candidate.recall, random)
            rows[start : start + length] = [(FAILING, answers)] * length
        start, length = random.randrange(30, 36), random.randint(1, 6)
        answers = _draw_alarms(situation.served.false_alarms, candidate.false_alarms, random)
        rows[start : start + length] = [(OK, answers)] * length
        first = week * WEEK_READINGS
        readings += [Reading(str(device), (first + place) * STEP_S, *cells) for place, cells in enumerate(rows)]
    return readings


def _draw_alarms(served: float, candidate: float, random: Random) -> tuple[str, str]:
    """Half of the cases are equally hard for both versions."""
    first = random.random()
    second = first if random.random() < 0.5 else random.random()
    return CLASSES[first < served], CLASSES[second < candidate]


def by_failures(situation: Situation, weeks_by_site: list[list[list[Reading]]]) -> bool:
    """Return whether the first site accepts a candidate. It looks after each weekly log."""
    fresh, inherited = [[] for _ in weeks_by_site], []
    for weeks in zip(*weeks_by_site, strict=True):
        for readings, week in zip(fresh, weeks, strict=True):
            readings.extend(week)
        others = [compare_on_failures(situation.metric, OK, CLASSES, readings).counts for readings in fresh[1:]]
        elsewhere = add_counts(others) if others else None
        result = compare_on_failures(situation.metric, OK, CLASSES, fresh[0], inherited, elsewhere)
        verdict, counts = result.decision.verdict, result.counts
        if verdict is Comparison.BETTER or (verdict is Comparison.NOT_BETTER and not situation.is_retrained_weekly):
            return verdict is Comparison.BETTER
        if situation.is_retrained_weekly:  # the next candidate has learned all these readings by heart
            inherited += [
                inherit(reading._replace(answers=(reading.answers[0], reading.label)), reading.answers[1])
                for reading in fresh[0]
            ]
            fresh[0] = []
            wins = counts.only_candidate_found + counts.only_served_false
            if verdict is Comparison.NOT_BETTER or wins < counts.only_served_found + counts.only_candidate_false:
                inherited = []
    return False


def by_readings(situation: Situation, weeks: list[list[Reading]]) -> bool:
    """The rule of earlier releases, for which each reading is a case."""
    labelled, traffic = Counter(), Counter()
    for week in weeks:
        if situation.is_retrained_weekly:
            labelled, traffic = Counter(), Counter()
        for (label, answers), count in Counter(reading[2:] for reading in week).items():
            labelled[case_of(*answers, label)] += count
            traffic[case_of(*answers)] += count
        verdict = decide(situation.metric, Evidence(labelled, traffic), CLASSES).verdict
        if verdict is Comparison.BETTER or (verdict is Comparison.NOT_BETTER and not situation.is_retrained_weekly):
            return verdict is Comparison.BETTER
    return False


def keeps_alarms(served: Version, candidate: Version, random: Random) -> bool:
    """Run the site's probes on the two versions. The labelled failures are those with a cold coil."""

    def draw_sample(label: str) -> tuple[SimpleNamespace, float]:
        cells = {sensor: random.gauss(0, 1) for sensor in SENSORS}
        cells["coil"] -= 8 * (label == FAILING)
        return SimpleNamespace(cells=cells, label=label), 1.0

    async def ask(_model, cells, pins, *_) -> Result:
        version = served if pins == ("m:1",) else candidate
        return Result(None, CLASSES[cells["air"] > version.air_max or cells["coil"] < -5])

    samples = [draw_sample(label) for label in [OK] * 300 + [FAILING] * 30]
    collector = SimpleNamespace(
        revision=0, normal_class=OK, classes=CLASSES, terms=CollectionTerms("d", "m"), weigh_labelled=lambda: samples
    )
    check = AlarmRegressionCheck(Candidate("m", "2", "1", "", is_from_job=True), collector, SimpleNamespace(ask=ask))
    asyncio.run(check.run())
    return not check.lost


def run(situation: Situation, candidate: Version, seed: int) -> tuple[bool, bool]:
    """Return whether the site accepts the candidate, and whether earlier releases would."""
    random = Random(seed)
    weeks_by_site = [
        [draw_week(situation, candidate, week, random) for week in range(situation.weeks)]
        for _ in range(situation.sites)
    ]
    is_accepted = by_failures(situation, weeks_by_site)
    if is_accepted and situation.lacks_a_kind:
        is_accepted = keeps_alarms(situation.served, candidate, random)
    return is_accepted, by_readings(situation, weeks_by_site[0])


def true_recall(situation: Situation, version: Version) -> float:
    if not situation.lacks_a_kind:
        return version.recall
    return (version.recall + max(0, (30 - version.air_max) / 24)) / 2


def true_value(situation: Situation, version: Version) -> float:
    """Return the F1 of the failures, or their recall if false alarms hardly count."""
    recall = true_recall(situation, version)
    if situation.metric != "f1":
        return recall
    false_alarms = version.false_alarms * situation.devices / situation.failures_a_week
    return 2 * recall / (1 + recall + false_alarms)


def describe(kind: str, situation: Situation, candidate: Version) -> str:
    """Check that a candidate is what its kind says, and describe it."""
    before, after = (true_recall(situation, version) for version in (situation.served, candidate))
    if kind == "broken":
        assert abs(after / before - 0.5) < 0.01
    else:
        assert (kind == "better") == (true_value(situation, candidate) > true_value(situation, situation.served))
    alarms = (version.false_alarms * situation.devices for version in (situation.served, candidate))
    return "recall {:.2f} to {:.2f}, false alarms a week {:.2g} to {:.2g}".format(before, after, *alarms)


def failure_situations(seeds=SEEDS) -> dict[str, list[Row]]:
    tables = {title: [] for title in TITLES.values()}
    for name, situation in SITUATIONS.items():
        for kind, candidate in zip(TITLES, situation.candidates, strict=True):
            title = f"{name} ({describe(kind, situation, candidate)})"
            runs = [run(situation, candidate, seed) for seed in seeds]
            share, former = (100 * sum(verdicts) / len(runs) for verdicts in zip(*runs, strict=True))
            goal = GOALS[kind] if kind != "better" or situation.can_show else None
            others = {"each reading as a case": former}
            tables[TITLES[kind]].append(row(title, share, "%", goal, is_least=kind == "better", others=others))
    return tables
