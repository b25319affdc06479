"""Comparisons with a known truth, for bench_learning.py. Each draws its requests from a finite population."""

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from itertools import product

import numpy as np
from report import Row, row

from agent.features.learning.logic.class_veto import ROWS_ENOUGH
from agent.features.learning.logic.decision import FEEDBACK_MIN, PICKS_MAX, decide
from agent.features.learning.logic.disagreements import LabelPriorities, gain
from agent.features.learning.logic.evidence import Evidence, case_of
from agent.features.learning.logic.feedback_bias import FeedbackCounts
from agent.features.learning.logic.implicit_feedback import outcome_of
from agent.features.learning.logic.metrics import added, is_error, recalls, totals_of, value
from agent.wire.membership_records import Comparison

SEEDS = range(2000, 2200)
"""The decision's constants were chosen on seeds below 2000."""
GROWTH = 1.2
KINDS = {
    "worse": "A slightly worse candidate is accepted",
    "broken": "A candidate with half a class's recall, or twice the error, is accepted",
    "better": "A clearly better candidate is accepted",
}


def classes(shares, served, *candidates):
    """From each version's recalls. A wrong answer is the next class, and the versions mostly err on the same inputs."""

    def population(candidate):
        for number, (share, old, new) in enumerate(zip(shares, served, candidate, strict=True)):
            right, wrong, both = str(number), str((number + 1) % len(shares)), 0.7 * min(old, new) + 0.3 * old * new
            chances = both, old - both, new - both, 1 - old - new + both
            for chance, answers in zip(chances, product((right, wrong), repeat=2), strict=True):
                yield share * max(0, chance), *answers, right

    return [[*population(candidate)] for candidate in candidates]


def numbers(rare=0.0, spread=0.5):
    """Log-normal errors. With ``rare``, the bad candidates are a fifth nearer, except on that share of the rows."""
    rng = np.random.default_rng(0)
    truths, old = rng.uniform(50, 150, 50), rng.choice([-1, 1], 50) * rng.lognormal(0, spread, 50)
    other, usual = old * rng.lognormal(0, 0.4, 50), float(abs(old).mean())

    def population(factor):
        share = rare * (factor > 1)
        new = 0.8 * old if share else other * factor * usual / abs(other).mean()
        for truth, before, after in zip(truths.tolist(), old.tolist(), new.tolist(), strict=True):
            yield (1 - share) / 50, truth + before, truth + after, truth
        if share:
            yield share, 100 + usual, 100 + usual * (factor - 0.8 * (1 - share)) / share, 100.0

    return [[*population(factor)] for factor in (1.02, 2, 0.7)]


def scenes(mistaken, served, *candidates):
    """Two people in each picture, and a bicycle in a tenth.

    A version is its chances of finding the second person, of finding the bicycle, and of a false box of the class
    ``mistaken``.
    """

    def boxes(people, bicycles, false):
        found = [("person", 0), ("person", 20)][:people] + [("bicycle", 40)] * bicycles + [(mistaken, 60)] * false
        return [{"label": name, "box": [left, 0, left + 10, 10]} for name, left in found]

    def answers(bicycles, second, bicycle, false):
        for events in product((0, 1), repeat=3):
            chances = zip((second, bicycle * bicycles, false), events, strict=True)
            if chance := math.prod(share if event else 1 - share for share, event in chances):
                yield chance, boxes(1 + events[0], *events[1:])

    return [
        [
            (share * first * second, old, new, boxes(2, bicycles, 0))
            for bicycles, share in enumerate((0.9, 0.1))
            for (first, old), (second, new) in product(answers(bicycles, *served), answers(bicycles, *candidate))
        ]
        for candidate in candidates
    ]


@dataclass
class Situation:
    """``reported`` gives the chance of each label, or of none, from the served answer and the truth."""

    populations: list
    metric: str = "balanced_accuracy"
    requests: int = 2000
    reported: Callable = lambda _, truth: {truth: 1}
    delay: Callable = lambda _: 0
    """In requests, by the label."""
    earlier: int = 0
    """Requests before the candidate existed."""
    is_picked: bool = False
    can_show: bool = True
    silence: str = ""


def wrong(_, truth):
    return {truth: 0.95, "10"[int(truth)]: 0.05}


EVEN = classes([0.5, 0.5], [0.8, 0.8], [0.82, 0.77], [0.99, 0.4], [0.9, 0.9])
RARE = classes([0.98, 0.02], [0.94, 0.7], [0.98, 0.64], [0.995, 0.35], [0.96, 0.9])
EAGER = classes([0.9, 0.1], [0.95, 0.6], [0.73, 0.8], [0.475, 0.95], [0.97, 0.85])
ALARMED = classes([0.98, 0.02], [0.85, 0.9], [0.87, 0.74], [0.99, 0.45], [0.95, 0.9])
FORGETFUL = classes([0.9, 0.1], [0.9, 0.6], [0.99, 0.5], [0.999, 0.3], [0.97, 0.85])
THIRD = classes([0.49, 0.49, 0.02], [0.7, 1, 0.8], [0.8, 1, 0.68], [0.95, 1, 0.4], [0.95, 1, 0.85])
TEN = classes([0.1] * 10, [0.7] * 10, [0.695] * 10, [0.85] * 9 + [0.35], [0.85] * 10)
HUNDRED = classes([0.01] * 100, [0.7] * 100, [0.69] * 100, [0.35] * 100, [0.85] * 100)
# In these two, the served version gives the last class to many inputs of the one before it. The broken candidate does
# not, so the last class gains in precision what it loses in recall, and its F1 holds.
OVERUSED = classes([0.1] * 10, [0.6] * 8 + [0.2, 0.8], [0.595] * 8 + [0.2, 0.8], [0.85] * 8 + [0.99, 0.4], [0.85] * 10)
SCARCE = classes([0.11] * 9 + [0.01], [0.5] * 9 + [0.8], [0.51] * 9 + [0.66], [0.9] * 9 + [0.4], [0.9] * 10)
FALSE_PEOPLE = scenes("person", (0.5, 0.8, 0.3), (0.48, 0.8, 0.3), (0.9, 0.4, 0.1), (0.8, 0.9, 0.15))
FALSE_BICYCLES = scenes("bicycle", (0.5, 0.8, 0.3), (0.48, 0.8, 0.3), (0.9, 0.4, 0.02), (0.8, 0.9, 0.15))
SITUATIONS = {
    "two even classes": Situation(EVEN),
    "ten classes, of which one may fail": Situation(TEN),
    "a hundred classes": Situation(HUNDRED, requests=400, earlier=2000),
    "2 % fraud": Situation(RARE, requests=10_000),
    "2 % fraud, by F1": Situation([classes([0.98, 0.02], [0.94, 0.7], [0.95, 0.58])[0], *RARE[1:]], "f1", 10_000),
    "the same with 15 % false alarms": Situation(ALARMED, "f1", 10_000),
    "a third class of 2 %": Situation(THIRD, requests=5000),
    "even classes, 5 % wrong labels": Situation(EVEN, reported=wrong),
    "2 % fraud, 5 % wrong labels": Situation(RARE, requests=20_000, reported=wrong),
    "a random tenth is labelled": Situation(EVEN, requests=10_000, reported=lambda _, truth: {truth: 0.1, None: 0.9}),
    "labels are a cycle late": Situation(EVEN, requests=1000, earlier=1000, delay=lambda _: 1000),
    "fraud is labelled later than the rest": Situation(RARE, requests=10_000, delay=lambda label: 1000 * int(label)),
    "only fraud is reported": Situation(
        EAGER, reported=lambda _, truth: {truth if truth == "1" else None: 1}, can_show=False
    ),
    "only corrections are reported": Situation(
        EVEN, reported=lambda old, truth: {truth: 1} if old != truth else {truth: 0.02, None: 0.98}, can_show=False
    ),
    "80 % of fraud is reported, and silence is ok": Situation(
        EAGER, reported=lambda _, truth: {"1": 0.8, "0": 0.2} if truth == "1" else {"0": 1}, silence="0"
    ),
    "flagged payments are blocked, and silence is ok": Situation(
        FORGETFUL, reported=lambda old, truth: {truth if old == "0" else "0": 1}, can_show=False, silence="0"
    ),
    "a person labels, ten classes": Situation(TEN, earlier=2000, is_picked=True),
    "a person labels, 2 % fraud": Situation(RARE, requests=20_000, earlier=2000, is_picked=True),
    "a person labels, a class of 10 % with many false alarms": Situation(OVERUSED, requests=10_000, is_picked=True),
    "a person labels, a class of 1 % with many false alarms": Situation(SCARCE, requests=10_000, is_picked=True),
    "numbers": Situation(numbers(), "mae", 1000),
    "numbers with heavy tails": Situation(numbers(spread=2), "mae", 1000),
    "huge errors in 2 % of rows": Situation(numbers(0.02), "mae", 1000),
    "huge errors in 1 % of rows": Situation(numbers(0.01), "mae", 1000),
    "the same at a site with 2,000 samples": Situation(numbers(0.01), "mae", 1000, earlier=2000),
    "boxes with a rare class": Situation(FALSE_PEOPLE, "f1", 1000),
    "boxes with a rare class that has many false alarms": Situation(FALSE_BICYCLES, "f1", 1000),
}
NEAR_LIMIT = {
    "a person labels, ten classes": classes([0.1] * 10, [0.7] * 10, [0.85] * 9 + [0.385])[0],
    "a person labels, a class of 10 % with many false alarms": classes(
        [0.1] * 10, [0.6] * 8 + [0.2, 0.8], [0.85] * 8 + [0.99, 0.44]
    )[0],
}
"""Further candidates for two situations. They keep 55 % of the last class's recall, which is still a collapse."""


def sign_test(gains) -> bool:
    """The former rule: a sign test after each labelled dispute, for up to 50 wins and losses."""
    score = Counter()
    for step in gains:
        score[step] += 1
        if (
            _leads(score[1], score[-1])
            or _leads(score[-1], score[1])
            or score[1] + score[-1] >= min(50, 150 - score[0])
        ):
            break
    return _leads(score[1], score[-1])


@cache
def _leads(more, fewer):
    return sum(math.comb(more + fewer, count) for count in range(fewer + 1)) <= 0.013 * 2 ** (more + fewer)


def looks(end):
    """Yield how many requests have come by the last look, and by this one."""
    now = 0
    while now < end:
        yield now, (now := min(end, max(now + 25, int(now * GROWTH))))


def by_person(metric, names, cases, traffic, stored=()) -> tuple[bool, int]:
    """Return whether the candidate is accepted, and with how many labels, if only what the site asks for gets one."""
    picks, labelled, stored = LabelPriorities(), [], Counter(stored)
    picks_max = PICKS_MAX
    for before, now in looks(len(cases)):
        wanted = [case for case in cases[before:now] if picks.wants(case.served, case.candidate)]
        labelled += wanted[: max(0, picks_max - len(labelled))]
        verdict, _, picks_max = decide(metric, Evidence(labelled, traffic[: min(now, ROWS_ENOUGH)], stored), names)
        if verdict is not Comparison.RUNNING or (len(labelled) >= picks_max and now >= ROWS_ENOUGH):
            break
    return verdict is Comparison.BETTER, len(labelled)


class Trial:
    """One candidate in one situation."""

    def __init__(self, situation, population):
        self.situation, self.names = situation, sorted({truth for *_, truth in population if isinstance(truth, str)})
        outcomes = [
            (chance * share, case_of(old, new, label), case_of(old, new))
            for chance, old, new, truth in population
            for label, share in (situation.reported(old, truth).items() if self.names else [(truth, 1)])
        ]
        self.chances, self.cases, self.rows = map(np.array, zip(*outcomes, strict=True))
        self.delays = np.array([math.inf if case.label is None else situation.delay(case.label) for case in self.cases])

    def run(self, seed) -> tuple[bool, int, bool]:
        """Return the verdict, its labels, and the verdict of the sign test."""
        situation, earlier = self.situation, self.situation.earlier
        drawn = np.random.default_rng(seed).choice(len(self.cases), earlier + situation.requests, p=self.chances)
        asked = np.arange(-earlier, situation.requests)
        labelled_at = asked + self.delays[drawn]
        order = np.argsort(labelled_at, kind="stable")
        timely = self.cases[drawn[order[(asked[order] >= 0) & (labelled_at[order] < situation.requests)]]]
        former = sign_test(gain(case.served, case.candidate, case.label) for case in timely if case.is_disputed)
        if situation.is_picked:
            stored, traffic = np.split(self.rows[drawn], [earlier])
            return *by_person(situation.metric, self.names, self.cases[drawn[earlier:]], traffic, stored), former
        return *self._by_feedback(drawn, asked, labelled_at), former

    def _by_feedback(self, drawn, asked, labelled_at):
        def decided(counted):
            counted = counted & (counted.sum() >= FEEDBACK_MIN)
            fair = counted | ((asked >= 0) & (asked < min(now, ROWS_ENOUGH)))
            parts = (self.cases, counted), (self.rows, fair), (self.rows, (asked < 0) & ~fair)
            evidence = Evidence(*(_counted(cases, drawn[chosen]) for cases, chosen in parts))
            return decide(self.situation.metric, evidence, self.names).verdict

        counts, periods, told, silence = FeedbackCounts(), asked // 100, -len(asked), self.situation.silence
        for _, now in looks(self.situation.requests):
            counted = (labelled_at >= 0) & (labelled_at < now)
            if (verdict := decided(counted)) is Comparison.RUNNING:
                continue
            # The check for one-sided feedback takes most of the time, so it runs only where a verdict depends on it.
            for period in np.unique(periods[new := (asked >= told) & (asked < now)]).tolist():
                counts.answered([case.served for case in self.rows[drawn[new & (periods == period)]]], period)
            new, told = (labelled_at >= told) & (labelled_at < now), now
            for (case, period), count in Counter(
                zip(self.cases[drawn[new]], periods[new].tolist(), strict=True)
            ).items():
                if silence:
                    counts.settled(outcome_of(case.served, case.label, silence), period, count)
                else:
                    counts.labelled(case.served, case.label, period, count)
            is_biased = counts.is_unconfirmed_at if silence else counts.bias_at
            biased = [*filter(is_biased, np.unique(periods[counted]).tolist())]
            if (verdict := decided(counted & ~np.isin(periods, biased))) is not Comparison.RUNNING:
                break
        return verdict is Comparison.BETTER, int(counted.sum())


def _counted(cases, drawn):
    found = Counter()
    for case, count in zip(cases, np.bincount(drawn).tolist(), strict=False):
        if count:
            found[case] += count
    return found


def truth(kind, metric, population) -> str:
    """Check that a candidate is what its kind says, and describe it."""
    totals = [
        added(totals_of(answers[side], label, chance) for chance, *answers, label in population) for side in (0, 1)
    ]
    old, new = (value(metric, side) for side in totals)
    if kind == "broken":
        kept = min(
            (recalls(totals[1])[name] / recall for name, recall in recalls(totals[0]).items()), default=old / new
        )
        assert math.isclose(kept, 0.5)
    else:
        assert (kind == "better") == ((new < old) == is_error(metric))
    return f"{metric} {old:.3f} to {new:.3f}"


def situations(seeds=SEEDS, chosen=SITUATIONS) -> dict[str, list[Row]]:
    tables = {title: [] for title in (*KINDS.values(), "Labels needed")}
    for name, situation in chosen.items():
        for kind, population in zip(KINDS, situation.populations, strict=True):
            accepted, labels, former = np.array([*map(Trial(situation, population).run, seeds)]).T
            goal = {"worse": 5, "broken": 0.5, "better": 80 if situation.can_show else None}[kind]
            title, others = (
                f"{name} ({truth(kind, situation.metric, population)})",
                {"sign test": float(100 * former.mean())},
            )
            share = float(100 * accepted.mean())
            tables[KINDS[kind]].append(row(title, share, "%", goal, is_least=kind == "better", others=others))
            if kind == "better" and situation.can_show:
                needed = sorted(labels[accepted == 1].tolist())[math.ceil(0.8 * len(seeds)) - 1 :][:1]
                tables["Labels needed"].append(row(f"{name}: until 80 % of the better ones are accepted", needed))
    return tables


def near_limit() -> dict[str, list[Row]]:
    """Measure the candidates that a looser veto lets through before it lets one with half the recall through."""
    rows = []
    for name, population in NEAR_LIMIT.items():
        accepted, _, former = np.array([*map(Trial(SITUATIONS[name], population).run, SEEDS)]).T
        rows.append(row(name, float(100 * accepted.mean()), "%", others={"sign test": float(100 * former.mean())}))
    return {"A candidate with 55 % of a class's recall is accepted": rows}
