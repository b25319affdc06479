"""The part of a comparison that is about the readings of devices: their failures, and what later candidates inherit."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from typing import Any, Final

from agent.drivers.system.clock import wall_s
from agent.features.learning.drivers.sample_store import Sample
from agent.features.learning.logic.answers import Disagreement
from agent.features.learning.logic.disagreements import OUTCOMES, gain
from agent.features.learning.logic.evidence import Case
from agent.features.learning.logic.failure_decision import (
    CANDIDATE,
    SERVED,
    TOO_FEW,
    FailureComparison,
    add_counts,
    compare_on_failures,
    gain_in,
    inherit,
)
from agent.features.learning.logic.failures import Episode, Reading, score
from agent.features.learning.logic.learning_messages import Candidate, CaseCounts
from agent.features.learning.logic.past_cases import ScoredCase, count_past, renew
from agent.features.learning.logic.sampling import DAY_S
from agent.features.learning.workers.collector import Collector
from agent.wire.answers.learning import FailureMetrics

SCORED_CASES: Final = "scored cases"
"""The name of their fact in the store."""
_UNSCORED: Final = (
    "some failures are left out, because the dataset was full before they could be scored;"
    " lower its `samples_per_day`, or import the log more often"
)


class FailureScoring:
    """Of one comparison. The answers of a candidate are stored, because the next one is trained on their labels."""

    def __init__(self, candidate: Candidate, collector: Collector) -> None:
        self._collector = collector
        self._is_previous = candidate.is_previous
        self._scores = {} if candidate.is_previous else collector.store.scores()
        self._last_trained: dict[str, tuple[float, object]] = {}
        self._episodes: list[Episode] = []
        self._dropped_until = 0.0
        self._has_unscored_failures = False

    def note_dropped(self, until: float, new: Iterable[Sample]) -> None:
        """Take the time up to which readings no longer count, and those of them that no job has read."""
        self._dropped_until = until
        normal = self._collector.normal_class
        self._has_unscored_failures = not self._is_previous and any(
            sample.label != normal and not self.was_scored(sample) for sample in new
        )

    def was_scored(self, sample: Sample) -> bool:
        """Whether a candidate has answered this reading before a job could read its label."""
        return sample.id in self._scores

    def note_trained(self, sample: Sample) -> None:
        """Take a reading whose label a job could read before the candidate appeared."""
        device, at = _device_of(sample), sample.keys.measured_at
        if sample.keys.device and at >= self._last_trained.get(device, (at,))[0]:
            self._last_trained[device] = at, sample.label

    def compare(
        self,
        metric: str,
        candidate: Candidate,
        fresh: Sequence[tuple[Sample, Case]],
        inherited: Sequence[tuple[Sample, Case]],
        *,
        is_complete: bool,
    ) -> tuple[FailureComparison, dict[str, Any]]:
        """Return the verdict so far, and the figures for the report. The cases have both versions' answers.

        ``is_complete``: they are all readings that count, so that their failures may be stored.
        """
        normal = self._collector.normal_class
        self._store_scores({sample.id: str(case.candidate) for sample, case in fresh})
        new = self._without_known_failures(_reading(sample, case) for sample, case in fresh)
        old = [inherit(_reading(sample, case), self._scores[sample.id]) for sample, case in inherited]
        elsewhere = add_counts(candidate.elsewhere) if candidate.elsewhere else None
        stored = self._read_cases()
        past = count_past(stored, self._dropped_until)
        result = compare_on_failures(metric, normal, self._collector.classes, new, old, elsewhere, past=past)
        self._episodes = result.episodes
        if is_complete and not self._is_previous:
            self._store_cases(stored, (sample for sample, _ in (*fresh, *inherited)))
        if self._is_previous and result.decision.reason == TOO_FEW:  # nobody is asked to decide about a return
            result = result._replace(decision=result.decision._replace(reason=""))
        gains = Counter(gain_in(episode) for episode in result.episodes if _is_disputed(episode))
        gains.update(gain(*answers) for answers in past.elements() if answers[SERVED] != answers[CANDIDATE])
        figures = {"wins": gains[1], "losses": gains[-1], "ties": gains[0], "labels": len(new) + len(old)}
        failures = _summarize(candidate, [*old, *new], normal, result.counts) if new or old else None
        if failures and past:
            failures.summary.append(_describe_past(candidate, past, normal))
        if failures and self._has_unscored_failures:
            failures.summary.append(_UNSCORED)
        return result, figures | {"failures": failures}

    def list_disputes(self) -> list[Disagreement]:
        """Return the failures and false alarms on which the versions differ, the newest first."""
        normal = self._collector.normal_class
        names = _name_devices(episode.readings[0].device for episode in self._episodes)
        return [
            Disagreement(
                device=names[episode.readings[0].device],
                start_s=episode.readings[0].at,
                end_s=episode.readings[-1].at,
                readings=len(episode.readings),
                label=episode.label,
                served=episode.answers[SERVED],
                candidate=episode.answers[CANDIDATE],
                served_alarms=sum(reading.answers[SERVED] != normal for reading in episode.readings),
                candidate_alarms=sum(reading.answers[CANDIDATE] != normal for reading in episode.readings),
                outcome=OUTCOMES[gain_in(episode)],
            )
            for episode in reversed(self._episodes)
            if _is_disputed(episode)
        ]

    def forget(self) -> None:
        """Drop all that names a device, until the labels have been read again."""
        self._episodes = []
        self._last_trained = {}

    def _store_scores(self, answers: Mapping[str, str]) -> None:
        changed = {sample: answer for sample, answer in answers.items() if self._scores.get(sample) != answer}
        if changed and not self._is_previous:
            self._collector.store.set_scores(changed)
            self._scores |= changed

    def _read_cases(self) -> list[ScoredCase]:
        rows = () if self._is_previous else self._collector.store.fact(SCORED_CASES) or ()
        oldest_s = wall_s() - self._collector.terms.labelled_days * DAY_S
        cases = (ScoredCase(first_s, last_s, sample, tuple(answers)) for first_s, last_s, sample, answers in rows)
        return [case for case in cases if case.last_s >= oldest_s]

    def _store_cases(self, stored: Sequence[ScoredCase], scored: Iterable[Sample]) -> None:
        by_reading = {_place_of(sample): sample for sample in scored}
        present = []
        for episode in self._episodes:
            samples = [by_reading[reading.device, reading.at] for reading in episode.readings]
            samples.sort(key=lambda sample: sample.at)
            answers = episode.answers[SERVED], episode.answers[CANDIDATE], episode.label
            case = ScoredCase(samples[0].at, samples[-1].at, samples[-1].id, answers)
            present.append((case, [sample.id for sample in samples]))
        if (renewed := renew(stored, present, self._dropped_until)) != stored:
            self._collector.store.set_fact(SCORED_CASES, [[*case] for case in renewed])

    def _without_known_failures(self, readings: Iterable[Reading]) -> list[Reading]:
        """Leave out the rest of a failure on whose beginning the candidate may have been trained."""
        normal = self._collector.normal_class
        unfinished = {device: at for device, (at, label) in self._last_trained.items() if label != normal}
        kept = []
        for reading in sorted(readings):
            if reading.at > unfinished.get(reading.device, reading.at):
                if reading.label != normal:
                    continue
                del unfinished[reading.device]
            kept.append(reading)
        return kept


def _device_of(sample: Sample) -> str:
    """An application's request is independent of the others, so it is a device of its own."""
    return f"{sample.source} {sample.keys.device}" if sample.keys.device else f" {sample.id}"


def _name_devices(devices: Iterable[str]) -> dict[str, str]:
    """Return the name to show for each result of ``_device_of``. It has the source only if that is needed."""
    parts = {device: device.partition(" ") for device in devices}
    counts = Counter(name for _, _, name in parts.values())
    return {device: f"{name} at {source}" if counts[name] > 1 else name for device, (source, _, name) in parts.items()}


def _place_of(sample: Sample) -> tuple[str, float]:
    return _device_of(sample), sample.keys.measured_at or sample.at


def _reading(sample: Sample, case: Case) -> Reading:
    answers = str(case.served), str(case.candidate)
    return Reading(*_place_of(sample), str(sample.label), answers)


def _is_disputed(episode: Episode) -> bool:
    return episode.answers[SERVED] != episode.answers[CANDIDATE]


def _describe_past(candidate: Candidate, past: Counter[tuple[str, str, str]], normal: str) -> str:
    failures = [answers for answers in past.elements() if answers[-1] != normal]
    healthy = [answers for answers in past.elements() if answers[-1] == normal]
    found = [sum(answers[version] == answers[-1] for answers in failures) for version in (SERVED, CANDIDATE)]
    false_alarms = [sum(answers[version] != normal for answers in healthy) for version in (SERVED, CANDIDATE)]
    return (
        f"on readings that are no longer kept, the candidates found {found[CANDIDATE]} of {len(failures)} further"
        f" failures and version {candidate.served} found {found[SERVED]}; false alarms:"
        f" {false_alarms[CANDIDATE]} against {false_alarms[SERVED]}"
    )


def _summarize(candidate: Candidate, readings: Sequence[Reading], normal: str, counts: CaseCounts) -> FailureMetrics:
    """Other sites may get this, so it names neither a device nor a class."""
    served, new = (score(readings, normal, version) for version in (SERVED, CANDIDATE))
    summary = [f"version {candidate.version} {new.describe()}", f"version {candidate.served} {served.describe()}"]
    if earlier := new.failures - counts.fresh_failures:
        summary.append(f"{earlier} of these failures count as found only if the candidate of that time found them too")
    if candidate.elsewhere:
        total = add_counts([counts, *candidate.elsewhere])
        summary.append(
            f"at {len(candidate.elsewhere) + 1} sites together, version {candidate.version} found"
            f" {total.both_found + total.only_candidate_found} of {total.failures} failures and version"
            f" {candidate.served} found {total.both_found + total.only_served_found}; false alarms:"
            f" {total.both_false + total.only_candidate_false} against {total.both_false + total.only_served_false}"
        )
    return FailureMetrics(served=served._asdict(), candidate=new._asdict(), counts=asdict(counts), summary=summary)
