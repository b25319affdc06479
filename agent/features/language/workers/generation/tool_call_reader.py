"""Finds the calls of functions in what a language model writes, while it writes."""

import codecs
import re
import uuid
from collections.abc import Sequence
from typing import Any

from agent.features.language.logic.requested_tools import Function
from agent.features.language.workers.generation.generated_text import partial_match_length
from agent.features.language.workers.generation.tagged_call_arguments import TaggedArguments, texts_of
from agent.features.language.workers.generation.tool_call_format import CallFormat

_NAME = re.compile(rb"[\w.-]+(?=[^\w.-])")
"""The name of a function that something follows."""


class ToolCallReader:
    """Separates calls from the text before them.

    What the model writes keeps to the grammar of ``agent.features.language.workers.generation.tool_call_format``: a
    call that has begun has its form.
    """

    def __init__(self, form: CallFormat, functions: Sequence[Function] = (), *, is_text_free: bool) -> None:
        """``functions``: those that may be called.

        ``is_text_free``: whether other text may come first; if not, calls are all that the model writes.
        """
        self._tags = form.tags
        self._texts = {function.name: texts_of(function) for function in functions}
        self.is_calling = False
        """Whether the text is over and calls come."""
        self.count = 0
        """Number of calls that have begun."""
        self._mark = (form.mark or form.begin).encode()
        self._may_follow_text = is_text_free and bool(form.mark)
        self._prefix, self._next = form.begin.encode(), form.next.encode()
        """What stands before the next name, and before those after it."""
        self._middle = form.middle.encode()
        self._held = b""
        self._arguments: _JsonObject | TaggedArguments | None = None
        """Set while the model writes the arguments of a call."""
        self._news: list[dict[str, Any]] = []

    @property
    def has_news(self) -> bool:
        """Whether there are calls, or pieces of them, that ``take_news`` has not returned."""
        return bool(self._news)

    def add(self, content: bytes) -> bytes:
        """Take what the model has written; return what is certain to be text."""
        self._held += content
        text = b""
        if not self.is_calling:
            at = self._held.find(self._mark)
            if at < 0 or (at and not self._may_follow_text):
                return self._release(len(self._held) - self._open_length())
            text = self._release(at).rstrip()
            self.is_calling = True
        self._read_calls()
        return text

    def finish(self) -> bytes:
        """Return what was held back, unless a call has begun."""
        return b"" if self.is_calling else self._held

    def take_news(self) -> list[dict[str, Any]]:
        """Return what is new of the calls since the last time, in the form in which the API streams it."""
        found, self._news = self._news, []
        return found

    def _release(self, length: int) -> bytes:
        found, self._held = self._held[:length], self._held[length:]
        return found

    def _open_length(self) -> int:
        """Length of the end of the text that may belong to a call: a part of the mark, and blanks before it."""
        held = self._held
        part = partial_match_length(held, self._mark)
        if self._may_follow_text:
            return len(held) - len(held[: len(held) - part].rstrip())
        if part < len(held):
            self._mark = b"\xff"  # in no text: the answer is not a call
            return 0
        return part

    def _read_calls(self) -> None:
        while self._held:
            if self._arguments is None:
                if not (name := self._take_name()):
                    return
                self._begin(name)
            else:
                found, self._held, is_complete = self._arguments.take(self._held)
                self._continue(found)
                if not is_complete:
                    return
                self._arguments, self._prefix = None, self._next

    def _take_name(self) -> str:
        """Return the name of the next call, once the model has written it; else an empty text."""
        if not self._held.startswith(self._prefix):
            return ""
        rest = self._held[len(self._prefix) :]
        if self._tags is None:
            name, middle, rest = rest.partition(self._middle)
            if not middle:
                return ""
        else:
            found = _NAME.match(rest)
            if found is None:
                return ""
            name, rest = found[0], rest[found.end() :]
        self._held = rest
        return name.decode()

    def _begin(self, name: str) -> None:
        function = {"name": name, "arguments": ""}
        call = {"index": self.count, "id": uuid.uuid4().hex[:9], "type": "function"}
        self._news.append({**call, "function": function})
        self._arguments = (
            _JsonObject() if self._tags is None else TaggedArguments(self._tags, self._texts.get(name, frozenset()))
        )
        self.count += 1

    def _continue(self, arguments: str) -> None:
        if not arguments:
            return
        index = self.count - 1
        if not self._news or self._news[-1]["index"] != index:
            self._news.append({"index": index, "function": {"arguments": ""}})
        self._news[-1]["function"]["arguments"] += arguments


class _JsonObject:
    """Finds the end of a JSON object that comes in pieces."""

    def __init__(self) -> None:
        self._depth = 0
        self._is_string = self._is_escaped = False
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    def take(self, held: bytes) -> tuple[str, bytes, bool]:
        """Return the object's next part, what follows it, and whether that was the last."""
        length = self._length_in(held)
        at = length or len(held)
        return self._decoder.decode(held[:at]), held[at:], bool(length)

    def _length_in(self, content: bytes) -> int:
        """Return the length of the object's last part in the next piece; 0 if it goes on after it."""
        for length, byte in enumerate(content, 1):
            if self._is_escaped:
                self._is_escaped = False
            elif byte == ord("\\"):
                self._is_escaped = True
            elif byte == ord('"'):
                self._is_string = not self._is_string
            elif byte in b"{}" and not self._is_string:
                self._depth += 1 if byte == ord("{") else -1
                if not self._depth:
                    return length
        return 0
