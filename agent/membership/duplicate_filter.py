"""Remembers handled statements, so that a duplicate costs one look-up, no decoding and no signature check.

It only holds statements that cannot become news again as rumors: accepted ones, and those older than what
is known.
"""


class DuplicateFilter:
    """A bounded set in two generations; it holds the last ``most`` to ``2 * most`` entries."""

    def __init__(self, most: int) -> None:
        """``most`` entries per generation."""
        self._most = most
        self._young: set[bytes] = set()
        self._old: set[bytes] = set()

    def __contains__(self, body: bytes) -> bool:
        """Whether the statement was handled recently."""
        return body in self._young or body in self._old

    def add(self, body: bytes) -> None:
        """Add a statement."""
        if len(self._young) >= self._most:
            self._old, self._young = self._young, set()
        self._young.add(body)
