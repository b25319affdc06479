"""Remembers the lines of imported logs for the readings that arrive after them, as after an outage of a link.

Otherwise silence would call the late readings of a reported failure normal.
"""

from collections import defaultdict
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Final, NamedTuple

from agent.features.learning.drivers.sample_store import LOGGED_PERIODS, Sample, SampleStore

PERIODS_MAX: Final = 10_000
"""Far more failures than a site has while its readings wait. The newest import's latest periods stay."""


class LoggedPeriod(NamedTuple):
    """One line of a log."""

    device: str
    start: float
    end: float
    label: str
    source: str
    """A pattern for the sources whose device is meant."""
    kept_until: float


def remember_periods(store: SampleStore, periods: Iterable[LoggedPeriod]) -> None:
    """Store the periods of one import, which overrule those of earlier ones."""
    new = sorted(periods, key=lambda period: period.end)[-PERIODS_MAX:]
    known = {period[:-1] for period in new}  # a weekly log often repeats all earlier lines
    earlier = [period for period in _read(store) if period[:-1] not in known]
    _write(store, [*new, *earlier][:PERIODS_MAX])


class LoggedLabels:
    """Looks readings up in the stored periods, and deletes those whose time is up."""

    def __init__(self, store: SampleStore, unix_s: float) -> None:
        stored = _read(store)
        kept = [period for period in stored if period.kept_until > unix_s]
        if len(kept) < len(stored):
            _write(store, kept)
        self._by_device = defaultdict[str, list[LoggedPeriod]](list)
        for period in kept:
            self._by_device[period.device].append(period)

    def label_of(self, reading: Sample) -> str | None:
        """Return the label that a log has for this reading, if any."""
        for period in self._by_device.get(reading.keys.device, ()):
            if period.start <= reading.keys.measured_at < period.end and fnmatchcase(reading.source, period.source):
                return period.label
        return None


def _read(store: SampleStore) -> list[LoggedPeriod]:
    return [LoggedPeriod(*period) for period in store.fact(LOGGED_PERIODS) or ()]


def _write(store: SampleStore, periods: list[LoggedPeriod]) -> None:
    store.set_fact(LOGGED_PERIODS, [[*period] for period in periods])
