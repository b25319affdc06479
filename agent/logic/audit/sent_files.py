"""Counts the size of a file once, however many entries of the audit log name it.

A site writes an entry with the file's whole size whenever another one begins to read it: again after a pause, a restart
or a change of the relay. The log must have each of them, but the receiver has got the file once.
"""

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final

from agent.logic.audit.hash_chain import Decision

FILES_MAX: Final = 10_000
"""Files that are remembered, about 3 MB. The entries of one transfer lie much closer together."""


class SentFiles:
    """The files that the rows of one report have counted."""

    def __init__(self) -> None:
        self._counted: OrderedDict[tuple[Hashable, bytes, str], None] = OrderedDict()

    def count_bytes(self, entry: Decision, row: Hashable) -> int:
        """Return the bytes that the entry adds to ``row``: none if it repeats a file for the same receiver."""
        if entry.kind != "blob" or not entry.bytes:  # the base of a difference, which may still be sent itself
            return entry.bytes
        key = (row, entry.receiver, entry.subject)
        if key in self._counted:
            self._counted.move_to_end(key)
            return 0
        self._counted[key] = None
        if len(self._counted) > FILES_MAX:
            self._counted.popitem(last=False)
        return entry.bytes
