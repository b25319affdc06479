"""Turns the bytes of generated tokens into text that can be sent, up to a text that ends the answer."""

import codecs
from collections.abc import Sequence
from typing import AnyStr


class GeneratedText:
    """The text of one answer.

    A character may be spread over several tokens, and so may a stop text. What may still become one of them is held
    back.
    """

    def __init__(self, stop: Sequence[str]) -> None:
        """``stop``: texts that end the answer and do not belong to it."""
        self._stop = stop
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._held = ""
        self.stopped_by = ""
        """The stop text that has come, if any."""

    @property
    def is_stopped(self) -> bool:
        """Whether a stop text has come."""
        return bool(self.stopped_by)

    def add(self, content: bytes) -> str:
        """Take the bytes of a token; return the text that is certain now."""
        if self.is_stopped:
            return ""
        self._held += self._decoder.decode(content)
        ends = [(at, text) for text in self._stop if (at := self._held.find(text)) >= 0]
        if ends:
            end, self.stopped_by = min(ends)
            return self._release(end)
        partial = max((partial_match_length(self._held, stop) for stop in self._stop), default=0)
        return self._release(len(self._held) - partial)

    def finish(self) -> str:
        """Return what was held back, when no more tokens follow."""
        if self.is_stopped:
            return ""
        self._held += self._decoder.decode(b"", final=True)
        return self._release(len(self._held))

    def _release(self, length: int) -> str:
        found, self._held = self._held[:length], self._held[length:]
        return found


def partial_match_length(text: AnyStr, marker: AnyStr) -> int:
    """Return the length of the longest end of ``text`` that is the beginning of ``marker``, but not all of it."""
    lengths = range(min(len(marker) - 1, len(text)), 0, -1)
    return next((length for length in lengths if text.endswith(marker[:length])), 0)
