"""Decides between two versions on the readings of devices, where each failure and each false alarm is one case.

One plant has few failures in the time of one candidate, so two further kinds of evidence can lead to an acceptance:

- The readings on which earlier candidates were scored. The present one may have been trained on these. It can
  therefore lose on them, but win only what the earlier ones have won. Their cases outlast them, see ``past_cases``.
- The cases of other sites that compare the same two versions.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import astuple
from statistics import median
from typing import Final, NamedTuple, TypeAlias

from agent.features.learning.logic.decision import ROWS_MIN_OF_KNOWN_CLASSES, Decision, decide
from agent.features.learning.logic.disagreements import gain
from agent.features.learning.logic.evidence import Case, Evidence, case_of
from agent.features.learning.logic.failures import Episode, Reading, find_episodes, score
from agent.features.learning.logic.learning_messages import CaseCounts
from agent.features.learning.logic.metrics import added, totals_of, value
from agent.wire.membership_records import Comparison

SERVED, CANDIDATE = 0, 1
"""Their places in ``Reading.answers``."""
TOO_FEW: Final = "the failures so far are too few for a proof; a person can decide with atoll learning review"
LEADS_ONLY_BY_CASES: Final = "it leads by failures, but finds them later or keeps its false alarms up for longer"
TRAILS_ONLY_BY_CASES: Final = "it trails by failures, but finds them sooner or ends its false alarms sooner"
NO_LEAD_OF_ITS_OWN: Final = "earlier candidates have led, but it has yet to lead on failures that it was not trained on"
TRAILS_HERE: Final = "it is better at the sites together, but not so far at this one"
STUCK: Final = "it leads, but stays in a false alarm for a day or more, which would hide a failure of that device"
_Cases: TypeAlias = Counter[tuple[str, str, str]]
"""By the served version's answer, the candidate's, and the label."""


class FailureComparison(NamedTuple):
    """The result of one look. All but the decision is of this site alone."""

    decision: Decision
    evidence: Evidence
    episodes: list[Episode]
    counts: CaseCounts


def inherit(reading: Reading, earlier_answer: str) -> Reading:
    """Return a reading that an earlier candidate was scored on. It is answered right only if both candidates do so."""
    served, candidate = reading.answers
    return reading._replace(answers=(served, earlier_answer if candidate == reading.label else candidate))


def compare_on_failures(
    metric: str,
    normal: str,
    classes: Collection[str],
    fresh: Sequence[Reading],
    inherited: Sequence[Reading] = (),
    elsewhere: CaseCounts | None = None,
    *,
    past: _Cases | None = None,
) -> FailureComparison:
    """Return the verdict so far. Only ``fresh`` readings can decline a candidate.

    Args:
        metric: one for classes.
        normal: the class of a healthy device.
        classes: as for ``decide``.
        fresh: readings that neither version has been trained on.
        inherited: results of ``inherit``.
        elsewhere: the sum of other sites' counts. They name no classes, so they are used only if there are two.
        past: cases whose readings are gone.
    """
    episodes = fresh_episodes = find_episodes(fresh, normal)
    readings = len(fresh)
    cases = _count_cases(episodes, readings, normal)
    decision = _decide(metric, cases, classes, _gain_by_readings(metric, episodes, readings, normal))
    if inherited:
        episodes, readings = find_episodes([*inherited, *fresh], normal), readings + len(inherited)
        cases = _count_cases(episodes, readings, normal)
    cases.update(past or {})
    counts = _summarize(cases, fresh_episodes, normal, _gain_by_readings(metric, episodes, readings, normal))
    if (inherited or past) and decision.verdict is Comparison.RUNNING:
        decision = _accept_by_more(metric, cases, classes, counts) or decision
    alarms = {*classes} - {normal}
    if elsewhere and len(alarms) == 1 and readings >= ROWS_MIN_OF_KNOWN_CLASSES:
        all_cases = cases + _name_cases(elsewhere, normal, *alarms)
        pooled = _accept_by_more(metric, all_cases, classes, add_counts([counts, elsewhere]))
        if pooled and decision.verdict is Comparison.RUNNING:
            lead = counts.only_candidate_found - counts.only_served_found
            trails = min(lead, counts.fresh_lead_in_failures, counts.gain_by_readings) < 0
            decision = Decision(Comparison.RUNNING, TRAILS_HERE) if trails else pooled
    if decision.verdict is Comparison.BETTER and _is_stuck([*inherited, *fresh], normal):
        decision = Decision(Comparison.RUNNING, STUCK)
    evidence = _weigh(cases)
    if decision.verdict is Comparison.RUNNING and not decision.reason and evidence.disputes:
        decision = decision._replace(reason=TOO_FEW)
    return FailureComparison(decision, evidence, episodes, counts)


def gain_in(episode: Episode) -> int:
    """Return 1 if only the candidate is right, -1 if only the served version is, and else 0."""
    return gain(episode.answers[SERVED], episode.answers[CANDIDATE], episode.label)


def add_counts(parts: Iterable[CaseCounts]) -> CaseCounts:
    """Return the counts of several sites together."""
    return CaseCounts(*map(sum, zip(*map(astuple, parts), strict=True)))


def _decide(metric: str, cases: _Cases, classes: Collection[str], gain_by_readings: float) -> Decision:
    """Leave it to a person if counting cases and counting readings point in opposite directions."""
    decision = decide(metric, _weigh(cases), classes)
    if decision.verdict is Comparison.BETTER and gain_by_readings < 0:
        return Decision(Comparison.RUNNING, LEADS_ONLY_BY_CASES)
    if decision.verdict is Comparison.NOT_BETTER and gain_by_readings > 0:
        return Decision(Comparison.RUNNING, TRAILS_ONLY_BY_CASES)
    return decision


def _is_stuck(readings: Sequence[Reading], normal: str) -> bool:
    """However long a false alarm lasts, it is only one case, which many found failures would outweigh."""
    served, candidate = (score(readings, normal, version).stuck_days for version in (SERVED, CANDIDATE))
    return candidate >= served + 1


def _accept_by_more(metric: str, cases: _Cases, classes: Collection[str], counts: CaseCounts) -> Decision | None:
    """Return None unless these cases, which need not all be fresh, prove the candidate better."""
    decision = _decide(metric, cases, classes, counts.gain_by_readings)
    if decision.verdict is not Comparison.BETTER:
        return None
    leads = counts.fresh_failures and counts.fresh_lead_in_failures >= 0 and counts.fresh_lead > 0
    return decision if leads else Decision(Comparison.RUNNING, NO_LEAD_OF_ITS_OWN)


def _count_cases(episodes: Sequence[Episode], readings: int, normal: str) -> _Cases:
    """Each quiet reading is a case too. The versions agree on these, so they only show how rare alarms are."""
    cases = Counter((episode.answers[SERVED], episode.answers[CANDIDATE], episode.label) for episode in episodes)
    cases[normal, normal, normal] = _count_quiet(episodes, readings)
    return +cases


def _count_quiet(episodes: Iterable[Episode], readings: int) -> int:
    return readings - sum(len(episode.readings) for episode in episodes)


def _weigh(cases: _Cases) -> Evidence:
    """Every case has a label, so the cases are the traffic too."""
    labelled, traffic = Counter[Case](), Counter[Case]()
    for (served, candidate, label), count in cases.items():
        labelled[case_of(served, candidate, label)] += count
        traffic[case_of(served, candidate)] += count
    return Evidence(labelled, traffic)


def _gain_by_readings(metric: str, episodes: Sequence[Episode], readings: int, normal: str) -> float:
    """Return the gain if every reading counts, which shows a version that always alarms, or only in the last hour.

    Each failure weighs as much as one of usual length, because one mistyped end can make it last for weeks.
    """
    usual_length = median([len(episode.readings) for episode in episodes if episode.label != normal] or [1])
    values = []
    for version in (SERVED, CANDIDATE):
        parts = [totals_of(normal, normal, _count_quiet(episodes, readings))]
        for episode in episodes:
            weight = 1.0 if episode.label == normal else usual_length / len(episode.readings)
            answers = Counter(reading.answers[version] for reading in episode.readings)
            parts += [totals_of(answer, episode.label, weight * count) for answer, count in answers.items()]
        values.append(value(metric, added(parts)) or 0.0)
    return values[CANDIDATE] - values[SERVED]


def _summarize(cases: _Cases, fresh: Sequence[Episode], normal: str, gain_by_readings: float) -> CaseCounts:
    found, false_alarms = Counter[tuple[bool, bool]](), Counter[tuple[bool, bool]]()
    for (served, candidate, label), count in cases.items():
        if label == normal:
            false_alarms[served != normal, candidate != normal] += count
        else:
            found[served == label, candidate == label] += count
    fresh_failures = [episode for episode in fresh if episode.label != normal]
    return CaseCounts(
        both_found=found[True, True],
        only_served_found=found[True, False],
        only_candidate_found=found[False, True],
        neither_found=found[False, False],
        both_false=false_alarms[True, True],
        only_served_false=false_alarms[True, False],
        only_candidate_false=false_alarms[False, True],
        quiet=false_alarms[False, False],
        fresh_failures=len(fresh_failures),
        fresh_lead_in_failures=sum(map(gain_in, fresh_failures)),
        fresh_lead=sum(map(gain_in, fresh)),
        gain_by_readings=gain_by_readings,
    )


def _name_cases(counts: CaseCounts, normal: str, alarm: str) -> _Cases:
    return Counter(
        {
            (alarm, alarm, alarm): counts.both_found,
            (alarm, normal, alarm): counts.only_served_found,
            (normal, alarm, alarm): counts.only_candidate_found,
            (normal, normal, alarm): counts.neither_found,
            (alarm, alarm, normal): counts.both_false,
            (alarm, normal, normal): counts.only_served_false,
            (normal, alarm, normal): counts.only_candidate_false,
            (normal, normal, normal): counts.quiet,
        }
    )
