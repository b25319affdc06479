"""Chooses which texts an encoder reads together.

Requests take turns, so a short one does not wait for a long one to end. Texts of other requests join a run if they are
about as long, as shorter ones are padded.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from math import inf
from typing import Generic, TypeVar

RUN_TOKENS_MAX = 256
"""The most tokens of a run, padding included. Larger runs are no faster per token, and make other requests wait longer.
"""
PADDED_PART_MAX = 0.5
"""Texts that are padded by more than this part of the run's length wait for another run."""

Request = TypeVar("Request")


class TextSchedule(Generic[Request]):
    """The texts that no run has read yet."""

    def __init__(self, run_tokens_max: int = RUN_TOKENS_MAX) -> None:
        """``run_tokens_max``: 0 if texts must not be padded, because that would change the answers."""
        self._tokens_max = run_tokens_max
        self._requests: deque[tuple[Request, list[tuple[int, int]]]] = deque()
        """Length and index of their texts, the shortest first."""

    def __bool__(self) -> bool:
        """Whether there is any text."""
        return bool(self._requests)

    def add(self, request: Request, lengths: Sequence[int]) -> None:
        """Add a request with at least one text; ``lengths``: their numbers of tokens."""
        self._requests.append((request, sorted(zip(lengths, range(len(lengths)), strict=True))))

    def remove(self, request: Request) -> None:
        """Forget a request that is over; it may have no texts left."""
        self._requests = deque(entry for entry in self._requests if entry[0] is not request)

    def next_run(self) -> list[tuple[Request, int]]:
        """Return the texts for the next run, by request and index.

        The longest text belongs to the request whose turn it is.
        """
        longest = self._requests[0][1][-1][0]
        rows_max, run = max(1, self._tokens_max // longest), list[tuple[Request, int]]()
        before = -1
        while before < len(run):  # one text of each request at a time
            before = len(run)
            for request, texts in self._requests:
                at = bisect_right(texts, (longest, inf)) - 1
                is_near = at >= 0 and texts[at][0] >= longest * (1 - PADDED_PART_MAX)
                if is_near and len(run) < rows_max:
                    run.append((request, texts.pop(at)[1]))
        self._requests.rotate(-1)
        self._requests = deque(entry for entry in self._requests if entry[1])
        return run
