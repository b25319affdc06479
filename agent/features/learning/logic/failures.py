"""Groups the labelled readings of devices into failures and false alarms.

The readings of one failure resemble each other, and a version mostly finds all of them or none. So a failure counts
once, however long it lasts, and so does a false alarm.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import compress, pairwise, takewhile
from typing import Final, NamedTuple

from agent.features.learning.logic.sampling import DAY_S

READINGS_APART: Final = 3
"""So many usual readings end a failure or a false alarm. Fewer may be a flickering alarm, or a slip in the log."""
FALSE_ALARMS_APART_S: Final = 3600.0
"""An alarm that comes back sooner has the same cause, however often the device reports."""
WEEK_DAYS: Final = 7
STUCK_READINGS: Final = 10
"""A false alarm of so many readings is stuck if it lasts a day or more. A real failure would raise no alarm then."""


class Reading(NamedTuple):
    """One reading of one device."""

    device: str
    at: float
    """Its own time, in seconds since 1970."""
    label: str
    answers: tuple[str, ...]
    """One for each version. Every class but the normal one is an alarm."""


class Episode(NamedTuple):
    """A failure, or a false alarm of at least one version."""

    label: str
    """The normal class for a false alarm."""
    answers: tuple[str, ...]
    """Each version's most frequent alarm; the normal class if it has raised none."""
    readings: Sequence[Reading]
    """Of one device, in the order of their times."""


class Score(NamedTuple):
    """How one version has done."""

    failures: int
    found: int
    false_alarms: int
    days: float
    """For which there are readings."""
    stuck_days: float = 0.0
    """The total length of the false alarms that are stuck."""

    def describe(self) -> str:
        """Return a phrase such as "found 4 of 5 failures, with 2 false alarms a week"."""
        found = f"found {self.found} of {_counted(self.failures, 'failure')}" if self.failures else "had no failure"
        if not self.false_alarms:
            return f"{found}, with no false alarm"
        stuck = f"; it stayed in a false alarm for {_counted(round(self.stuck_days), 'day')}" if self.stuck_days else ""
        if round(self.days) < WEEK_DAYS:  # a rate would claim more than was seen
            days = _counted(max(1, round(self.days)), "day")
            return f"{found}, with {_counted(self.false_alarms, 'false alarm')} in {days}{stuck}"
        rate = self.false_alarms * WEEK_DAYS / self.days
        return f"{found}, with {_counted(float(f'{rate:.2g}'), 'false alarm')} a week{stuck}"


def find_episodes(readings: Iterable[Reading], normal: str) -> list[Episode]:
    """Return the failures and the false alarms, the oldest first. ``normal`` is the class of a healthy device."""
    by_device = defaultdict[str, list[Reading]](list)
    for reading in sorted(readings):
        by_device[reading.device].append(reading)
    episodes = [episode for series in by_device.values() for episode in _episodes_of_device(series, normal)]
    return sorted(episodes, key=lambda episode: episode.readings[0].at)


def score(readings: Sequence[Reading], normal: str, version: int = 0) -> Score:
    """Count what one version has found, and its false alarms. ``version`` is its place in ``Reading.answers``."""
    episodes = find_episodes((reading._replace(answers=(reading.answers[version],)) for reading in readings), normal)
    failures = [episode for episode in episodes if episode.label != normal]
    found = sum(failure.answers[0] == failure.label for failure in failures)
    false_alarms = [episode.readings for episode in episodes if episode.label == normal]
    lengths = [(alarm[-1].at - alarm[0].at) / DAY_S for alarm in false_alarms if len(alarm) >= STUCK_READINGS]
    stuck_days = sum(days for days in lengths if days >= 1)
    return Score(len(failures), found, len(false_alarms), _days(readings), stuck_days)


def _episodes_of_device(series: Sequence[Reading], normal: str) -> Iterator[Episode]:
    failures = _runs(series, [reading.label != normal for reading in series], apart_s=0)
    for start, end in failures:
        yield _episode(series[start:end], normal)
    edges = [0, *(edge for failure in failures for edge in failure), len(series)]
    series = _without_margins(series, failures, normal)
    for first, last in zip(edges[::2], edges[1::2], strict=True):
        healthy = series[first:last]
        has_alarm = [reading.answers.count(normal) < len(reading.answers) for reading in healthy]
        for start, end in _runs(healthy, has_alarm, FALSE_ALARMS_APART_S):
            yield _episode(healthy[start:end], normal)


def _without_margins(series: Sequence[Reading], failures: Sequence[tuple[int, int]], normal: str) -> list[Reading]:
    """Clear the ends of each alarm that begins a little before its failure, or ends a little after it.

    A log's times are rough, and an early warning is no false alarm. A margin is shorter than the failure itself.
    """
    cleared = [*series]
    for start, end in failures:
        for edge, beyond in ((start, range(start - 1, -1, -1)), (end - 1, range(end, len(series)))):
            for version in (version for version, answer in enumerate(series[edge].answers) if answer != normal):
                margin = _find_margin(series, beyond[: end - start], version, normal)
                for place in margin if len(margin) < end - start else ():
                    answers = cleared[place].answers
                    cleared[place] = cleared[place]._replace(
                        answers=(*answers[:version], normal, *answers[version + 1 :])
                    )
    return cleared


def _find_margin(series: Sequence[Reading], places: range, version: int, normal: str) -> list[int]:
    return [*takewhile(lambda place: series[place].label == normal != series[place].answers[version], places)]


def _runs(series: Sequence[Reading], marks: Sequence[bool], apart_s: float) -> list[tuple[int, int]]:
    """Return the slices that begin and end with a marked reading, and have only short breaks."""
    runs: list[tuple[int, int]] = []
    for place in compress(range(len(series)), marks):
        start = place
        if runs:
            end = runs[-1][1]
            if place - end < READINGS_APART or series[place].at - series[end - 1].at < apart_s:
                start, _ = runs.pop()
        runs.append((start, place + 1))
    return runs


def _episode(readings: Sequence[Reading], normal: str) -> Episode:
    by_version = zip(*(reading.answers for reading in readings), strict=True)
    label = _main_class((reading.label for reading in readings), normal)
    return Episode(label, tuple(_main_class(answers, normal) for answers in by_version), readings)


def _main_class(classes: Iterable[str], normal: str) -> str:
    counts = Counter(name for name in classes if name != normal)
    return max(counts, key=counts.__getitem__, default=normal)


def _days(readings: Iterable[Reading]) -> float:
    """A break counts as a day at most, so that a closed plant does not seem to have few false alarms."""
    times = sorted({reading.at for reading in readings})
    steps = [min(DAY_S, later - earlier) for earlier, later in pairwise(times)]
    return (sum(steps) + min(steps, default=0)) / DAY_S


def _counted(count: float, noun: str) -> str:
    return f"{count:g} {noun}{'' if count == 1 else 's'}"
