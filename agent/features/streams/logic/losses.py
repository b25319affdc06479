"""Input that a stream has missed for good, or may have. Each cause is reported for a while after it last occurred."""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final, Literal, NamedTuple

SHOWN_S: Final = 3600.0
"""Long enough that an alert is sent and somebody sees it."""
Cause = Literal[
    "session",
    "rollback",
    "qos",
    "dropped",
    "queue",
    "overflow",
    "damage",
    "retries",
    "frames",
    "late",
    "old",
    "settings",
    "stopped",
    "unreadable",
    "restore",
]
EXPECTED: Final[tuple[Cause, ...]] = ("qos", "stopped", "restore")
"""These are only advice. They would make a stream fail after each restart, restore, or stop that was meant."""
_TEXTS: Final[dict[Cause, tuple[str, str]]] = {
    "session": (
        "the broker had no session for the source when it connected again",
        "let the broker store persistent sessions, and give no other client the source's client_id",
    ),
    "rollback": (
        "the broker has gone back to an earlier state of the session, as after a crash",
        "let the broker store each message at once; for mosquitto, autosave_on_changes true and autosave_interval 1",
    ),
    "qos": (
        "devices publish with QoS 0, which the broker need not keep while the site is not connected",
        "let them publish with QoS 1",
    ),
    "dropped": ("the broker has dropped messages", "raise the broker's limit for queued messages"),
    "queue": (
        "the broker's backlog had the size at which brokers usually drop messages",
        "raise the broker's limit for queued messages",
    ),
    "overflow": ("too many have waited for the model, or for too long", "repair the model, or use a faster one"),
    "damage": ("the inbox was damaged or unreadable", "check the disk of state_dir"),
    "retries": ("the model has failed on them, and they are no longer kept for another try", "repair the model"),
    "frames": ("the model has failed in the middle of a video", "check the model's log"),
    "late": (
        "readings have arrived after newer ones, too late for their windows or rows",
        "let devices send their buffered readings first",
    ),
    "old": (
        "readings have arrived that are older than all that it remembers of their devices, and may be repetitions",
        "let devices send their buffered readings first, and check their clocks",
    ),
    "settings": (
        "no reading was usable with the former settings",
        "check a change of the topic, `device` or `fields` with `atoll source try` first",
    ),
    "stopped": (
        "the stream was inactive, or did not read this source",
        "if that was not meant, check the devices for that time",
    ),
    "restore": (
        "the site was restored without its session at the broker",
        "give the source a client_id, so that the broker's backlog outlasts a lost disk",
    ),
    "unreadable": (
        "messages have arrived that are broken JSON, or too large",
        "let devices send whole JSON of at most 64 KiB (1 MiB with `rows`), or narrow the topic",
    ),
}


class Loss(NamedTuple):
    """What one cause has cost. The times are Unix times."""

    cause: Cause
    since: float
    """0 if it is unknown."""
    until: float
    inputs: int
    """0 if their number is unknown."""
    noted_at: float

    @property
    def why(self) -> str:
        """The cause in words."""
        return _TEXTS[self.cause][0]

    @property
    def remedy(self) -> str:
        """What prevents the next one."""
        return _TEXTS[self.cause][1]

    @property
    def extent(self) -> str:
        """The number and the times in words."""
        span = f"between {_written(self.since)} and" if self.since else "before"
        return f"{f'{self.inputs:,}' if self.inputs else 'an unknown number'} {span} {_written(self.until)} UTC"


class Losses:
    """The recent losses of one source or stream."""

    def __init__(self, *earlier: Loss) -> None:
        self._by_cause = {loss.cause: loss for loss in earlier}

    def note(self, cause: Cause, since: float, until: float, now: float, inputs: int = 0) -> None:
        """Add a loss to the one of the same cause that is still shown."""
        if (before := self._by_cause.get(cause)) and abs(now - before.noted_at) < SHOWN_S:
            since = min(since, before.since)
            until = max(until, before.until)
            inputs += before.inputs
        self._by_cause[cause] = Loss(cause, since, until, inputs, now)

    def recent(self, now: float) -> Iterator[Loss]:
        """Yield the losses that are shown."""
        return (loss for loss in self._by_cause.values() if abs(now - loss.noted_at) < SHOWN_S)

    def as_rows(self) -> list[list[object]]:
        """Return the fields of each ``Loss``, for JSON."""
        return [[*loss] for loss in self._by_cause.values()]


def _written(unix_s: float) -> str:
    return f"{datetime.fromtimestamp(unix_s, UTC):%Y-%m-%d %H:%M:%S}"
