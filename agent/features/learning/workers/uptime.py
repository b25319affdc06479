"""Adds up the time in which a comparison did not run, so that a closed shop does not use up a candidate's days."""

from agent.features.learning.drivers.sample_store import SampleStore

NOTE_EVERY_S = 3600.0
"""A comparison has weeks, so an hour is precise enough."""


class Uptime:
    """Notes now and then that one comparison runs."""

    def __init__(self, store: SampleStore, fact: str, holder: str, now_s: float) -> None:
        """``fact``: where it is stored. ``holder`` names the comparison."""
        self._store = store
        self._fact = fact
        self._holder = holder
        noted_s, off_s = (store.fact(fact) or {}).get(holder, (now_s, 0.0))
        self.off_s: float = off_s + max(0.0, now_s - noted_s - NOTE_EVERY_S)
        """The time for which it has certainly not run."""
        self._write(now_s)

    def note(self, now_s: float) -> None:
        """The comparison runs now."""
        if now_s >= self._noted_s + NOTE_EVERY_S:
            self._write(now_s)

    def _write(self, now_s: float) -> None:
        self._noted_s = now_s
        self._store.set_fact(self._fact, {self._holder: (now_s, self.off_s)})
