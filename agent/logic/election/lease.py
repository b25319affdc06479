"""The lease: how long an aggregator assumes that no other site has claimed. It only saves work.

Rule: correctness never depends on it. A holder whose lease has expired reads the register before it starts a piece
of work. If it does not notice (it was stopped, or its clock is wrong), the register refuses its commit because of
the epoch, and nothing else happens. Other sites need no clock: a broken watch tells them, and the register decides.

Only the holder's own monotonic clock is used. It counts from the moment that it *asked* a majority that
confirmed the epoch, not from the moment that the answer came.

Source: Gray and Cheriton 1989, section 3.
"""

from math import inf

LEASE_S = 15.0
"""One and a half times the pause between two reads of the register by its aggregator."""


class Lease:
    """One site's lease of one register."""

    def __init__(self) -> None:
        self._asked_at = -inf

    def renewed(self, asked_at: float) -> None:
        """A majority has answered what was asked at ``asked_at`` (monotonic, seconds)."""
        self._asked_at = max(self._asked_at, asked_at)

    def is_held(self, now: float) -> bool:
        """Whether the last answer of a majority is still recent enough."""
        return now < self._asked_at + LEASE_S
