"""Decides for each chunk of a stream whether coding it pays, from what coding has cost and saved so far."""

from typing import Final

BOTH_ENDS: Final = 2.0
"""Coding pays if it saves the link more time than it takes at both ends, which is about twice the sender's time."""
STREAMED_BYTES_MIN: Final = 8 << 20
"""Less comes chunk by chunk: a stream costs five round trips, and may have to start a process at each site."""
FAST_BYTES_PER_S: Final = 125e6
"""Beyond 1 Gbit/s, hardly any coding pays, so none is even tried, and the libraries for it are not loaded."""
CHUNKS_PER_TRIAL: Final = 32
"""While coding does not pay, one in so many chunks is coded all the same, since tensors differ."""
WEIGHT: Final = 0.25
"""Of the latest chunk in the averages."""


class CodingChoice:
    """For the chunks of one stream that are alike: those with a base, or those without."""

    def __init__(self, *, is_metered: bool) -> None:
        """``is_metered``: a site pays for its traffic, so chunks are coded however fast the link is."""
        self._is_metered = is_metered
        self._saved_bytes = self._spent_s = 0.0
        self._until_trial = 0

    def should_code(self, link_bytes_per_s: float) -> bool:
        """Whether to code the next chunk; if so, ``note`` must follow."""
        if self._is_metered:
            return True
        if link_bytes_per_s > FAST_BYTES_PER_S:
            return False
        self._until_trial -= 1
        return self._until_trial < 0 or self._saved_bytes > link_bytes_per_s * self._spent_s * BOTH_ENDS

    def note(self, saved_bytes: int, spent_s: float) -> None:
        """Record what coding a chunk has saved, and the CPU time that it took."""
        self._saved_bytes += WEIGHT * (max(0, saved_bytes) - self._saved_bytes)
        self._spent_s += WEIGHT * (spent_s - self._spent_s)
        self._until_trial = CHUNKS_PER_TRIAL - 1
