"""Measures how far a fetch is, and how fast it goes."""

from collections import deque
from typing import Final, Literal

from agent.foundation.frozen_struct import Struct
from agent.logic.distribution.fetch_events import WaitReason

RECENT_S: Final = 5.0
"""The rate is that of this time, and a source counts as in use if it has sent anything in it."""
SAMPLE_S: Final = 0.25


LocalStep = Literal["queued", "checking", "storing"]
"""A fetch waits for its turn, looks for its chunks on this disk, and at last makes the file durable. Each can take
minutes."""


class FetchProgress(Struct):
    """The state of a running fetch."""

    stored_bytes: int
    """Including what was here before."""
    total_bytes: int
    """0 until the manifest is here."""
    wire_bytes: int
    """Received by this fetch, as they were coded."""
    bytes_per_s: float
    """At which ``stored_bytes`` has grown recently."""
    wire_bytes_per_s: float
    sources: tuple[str, ...]
    waits_for: WaitReason | LocalStep | None = None
    """Why no data is on its way."""
    saved_bytes: int = 0
    """What this fetch has stored beyond what it has received."""


class ProgressMeter:
    """Counts the bytes of one fetch. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._total_bytes = self._stored_bytes = self._wire_bytes = self._found_bytes = 0
        self._samples: deque[tuple[float, int, int]] = deque(maxlen=round(RECENT_S / SAMPLE_S) + 1)
        """A time, with the stored and the received bytes until then."""
        self._heard_at: dict[str, float] = {}

    @property
    def wire_bytes(self) -> int:
        """Bytes received so far."""
        return self._wire_bytes

    def begin(self, total_bytes: int, stored_bytes: int, now: float) -> None:
        """Record the blob's size, and how much of it is here."""
        self._total_bytes, self._stored_bytes = total_bytes, stored_bytes
        self._found_bytes = stored_bytes
        self._sample(now)

    def restart_rates(self, now: float) -> None:
        """Leave what was stored so far out of the rates: copies on this disk say nothing about the link."""
        self._samples.clear()
        self._sample(now)

    def note_received(self, source: str, wire_bytes: int, now: float) -> None:
        """Count bytes from a source."""
        self._wire_bytes += wire_bytes
        self._heard_at[source] = now
        self._sample(now)

    def note_stored(self, stored_bytes: int, now: float) -> None:
        """Record how much of the blob is here now."""
        self._stored_bytes = stored_bytes
        self._sample(now)

    def read(self, now: float) -> FetchProgress:
        """Return the state. The rates fall to 0 when nothing comes."""
        sources = tuple(sorted(name for name, at in self._heard_at.items() if at > now - RECENT_S))
        rate = wire_rate = 0.0
        if sources and self._samples:
            older = [sample for sample in self._samples if sample[0] <= now - RECENT_S]
            since, stored_bytes, wire_bytes = older[-1] if older else self._samples[0]
            took_s = max(now - since, SAMPLE_S)
            rate, wire_rate = (self._stored_bytes - stored_bytes) / took_s, (self._wire_bytes - wire_bytes) / took_s
        saved = max(0, self._stored_bytes - self._found_bytes - self._wire_bytes)
        return FetchProgress(
            self._stored_bytes, self._total_bytes, self._wire_bytes, rate, wire_rate, sources, saved_bytes=saved
        )

    def _sample(self, now: float) -> None:
        if self._total_bytes and (not self._samples or now >= self._samples[-1][0] + SAMPLE_S):
            self._samples.append((now, self._stored_bytes, self._wire_bytes))
