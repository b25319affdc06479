"""Tells a single stall from a lasting shortage of CPU.

Probes cannot tell: a starved site gets its acks, only late, and so keeps restoring its local health. If it
then accuses, refutes and syncs at the usual pace, it takes more CPU from sites that share its machine.
"""

HALF_LIFE_S = 10.0
STALL_S_MAX = 1.0
"""A longer stall counts as this much; a suspended machine is not short of CPU."""
SHORT_FROM = 1.5
PATIENCE_MAX = 4.0


class CpuShortage:
    """The time that this process has lost recently."""

    def __init__(self, now: float) -> None:
        """Start without any."""
        self._lost_s, self._at = 0.0, now

    def lagged(self, lag_s: float, now: float) -> None:
        """Count a stall that has just ended."""
        self._lost_s, self._at = self._recent_s(now) + min(lag_s, STALL_S_MAX), now

    def is_short(self, now: float) -> bool:
        """Whether the process was stalled again and again."""
        return self._recent_s(now) > SHORT_FROM

    def patience(self, now: float) -> float:
        """Factor for pauses and for the time that suspects get; 1 unless ``is_short``."""
        recent_s = self._recent_s(now)
        return min(recent_s, PATIENCE_MAX) if recent_s > SHORT_FROM else 1.0

    def _recent_s(self, now: float) -> float:
        return self._lost_s and self._lost_s * float(0.5 ** ((now - self._at) / HALF_LIFE_S))
