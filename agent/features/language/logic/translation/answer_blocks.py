"""Divides a chat completion into the blocks of thoughts, text and calls that the translated APIs answer with.

It takes the pieces that a site's model writes, and the body or the events of an upstream.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final, Literal

import orjson

from agent.features.language.logic.translation.chat_request import Json
from agent.foundation.errors import AtollError

ANSWER_CHARS_MAX: Final = 16 << 20
"""The limit for an answer, which is kept until its end because the Responses API repeats it there. It allows millions
of tokens.
"""
ENTRY_CHARS: Final = 100
"""The characters that a block or a log probability counts as, towards ``ANSWER_CHARS_MAX``."""
KEEPALIVE: Final = b": the model is at work\n\n"
"""A comment, which clients skip."""


@dataclass(slots=True)
class Block:
    """Thoughts, text, or a call with its arguments."""

    kind: Literal["thoughts", "text", "call"]
    index: int
    pieces: list[str] = field(default_factory=list)
    logprobs: list[Json] = field(default_factory=list)
    call_id: str = ""
    name: str = ""
    is_cut: bool = False
    """Whether the limit of tokens has ended it."""

    @property
    def text(self) -> str:
        """All text that has arrived."""
        return "".join(self.pieces)


@dataclass(frozen=True, slots=True)
class Usage:
    """Numbers of tokens; ``cached`` is a part of ``prompt``, and ``thoughts`` of ``answer``."""

    prompt: int = 0
    cached: int = 0
    answer: int = 0
    thoughts: int = 0


class AnswerBlocks(ABC):
    """One answer. A subclass writes it in the form of its API."""

    def __init__(self, request_id: str, *, has_thoughts: bool = True) -> None:
        """``has_thoughts``: whether the client gets them."""
        self._id, self._has_thoughts = request_id, has_thoughts
        self.item_key = request_id
        """Part of the ids by which later requests name the blocks."""
        self._blocks: list[Block] = []
        self.usage = Usage()
        self._finish = self._stop_text = ""
        """``finish_reason``, and the stop text that has ended the answer."""
        self._call: Any = None
        """The model's index of the last call."""
        self._chars = 0
        self._events: list[Json] = []
        """The events that ``events`` has not returned yet."""
        self._has_begun = False

    def add_piece(self, piece: Mapping[str, Any]) -> None:
        """Take what a model at a site has written.

        Raises:
            AtollError: it is malformed or too long.
        """
        with _reading():
            self._add(piece)

    def add_completion(self, body: str | bytes) -> None:
        """Take an upstream's answer, or the data of one event; raises as ``add_piece``."""
        with _reading():
            content = orjson.loads(body)
            if error := content.get("error"):
                why = error.get("message") if isinstance(error, dict) else error
                raise AtollError("the model server has failed", why=str(why))
            choice = (content.get("choices") or [{}])[0]
            message = choice.get("message") or choice.get("delta") or {}
            self._add(
                {
                    **choice,
                    "usage": content.get("usage"),
                    "tool_calls": message.get("tool_calls"),
                    "text": message.get("content") or message.get("refusal"),
                    "reasoning_content": message.get("reasoning_content") or message.get("reasoning"),
                    "logprobs": (choice.get("logprobs") or {}).get("content"),
                }
            )

    def add_events(self, events: str) -> None:
        """Take whole events of an upstream's stream; raises as ``add_piece``."""
        for event in events.split("\n\n"):
            lines = [line[5:] for line in event.split("\n") if line.startswith("data:")]
            if (data := "\n".join(lines).strip()) and data != "[DONE]":
                self.add_completion(data)

    def end(self) -> None:
        """Note that nothing more comes.

        Raises:
            AtollError: the model has not ended the answer.
        """
        if not self._finish:
            raise AtollError("the model's answer is cut off", why="it has no finish_reason")
        if not self._blocks:  # clients look for a text
            self._open("text")
        self._blocks[-1].is_cut = self._finish == "length"
        self._block_ended(self._blocks[-1])
        self._ended()

    def events(self) -> bytes:
        """Return the events since the last call, or a comment that keeps the connection in use."""
        found, self._events = self._events, []
        return b"".join(map(server_sent_event, found)) or KEEPALIVE

    def _add(self, piece: Mapping[str, Any]) -> None:
        if not self._has_begun:
            self._has_begun = True
            self._begun()
        if self._has_thoughts and (thoughts := piece.get("reasoning_content")):
            self._write(self._continued("thoughts"), thoughts, [])
        text, logprobs = piece.get("text") or "", piece.get("logprobs") or []
        # Upstreams report the tokens of thoughts and calls too.
        if text or (logprobs and self._is_in("text")):
            self._write(self._continued("text"), text, [*map(_logprob, logprobs)])
        for call in piece.get("tool_calls") or ():
            self._add_call(call)
        self._finish = piece.get("finish_reason") or self._finish
        # The second key is SGLang's. Both engines also name tokens there.
        if isinstance(stop_text := piece.get("stop_reason") or piece.get("matched_stop"), str):
            self._stop_text = stop_text
        if usage := piece.get("usage"):
            self.usage = _usage(usage)

    def _add_call(self, call: Mapping[str, Any]) -> None:
        function, index = call.get("function") or {}, call.get("index")
        is_same = self._is_in("call") and index == self._call
        # Some servers give all calls the same index, or none.
        if function.get("name") and (
            not is_same or index is None or call.get("id") not in (None, "", self._blocks[-1].call_id)
        ):
            call_id = call.get("id") or f"call_{self._id}_{len(self._blocks)}"
            self._call = index
            self._open("call", str(call_id), str(function["name"]))
        elif not is_same:
            raise AtollError("the model server has sent arguments of a call that it is not writing")
        if arguments := function.get("arguments"):
            text = arguments if isinstance(arguments, str) else orjson.dumps(arguments).decode()
            self._write(self._blocks[-1], text, [])

    def _is_in(self, kind: str) -> bool:
        return bool(self._blocks) and self._blocks[-1].kind == kind

    def _continued(self, kind: Literal["thoughts", "text"]) -> Block:
        if not self._is_in(kind):
            self._open(kind)
        return self._blocks[-1]

    def _open(self, kind: Literal["thoughts", "text", "call"], call_id: str = "", name: str = "") -> None:
        self._count(ENTRY_CHARS + len(call_id) + len(name))
        if self._blocks:
            self._block_ended(self._blocks[-1])
        self._blocks.append(Block(kind, len(self._blocks), call_id=call_id, name=name))
        self._block_begun(self._blocks[-1])

    def _write(self, block: Block, text: object, logprobs: list[Json]) -> None:
        if not isinstance(text, str):
            raise TypeError
        self._count(len(text) + ENTRY_CHARS * sum(1 + len(logprob["top_logprobs"]) for logprob in logprobs))
        block.pieces.append(text)
        block.logprobs += logprobs
        self._block_grown(block, text, logprobs)

    def _count(self, chars: int) -> None:
        self._chars += chars
        if self._chars > ANSWER_CHARS_MAX:
            raise AtollError("the answer is too long", mend="ask for fewer tokens")

    @abstractmethod
    def whole(self) -> bytes:
        """Return the body for a client that wants no stream, after ``end``."""

    @abstractmethod
    def failure(self, status: int, body: bytes) -> bytes:
        """Return the events that end the stream with an error; ``body``: the protocol's error object."""

    def pass_on(self, events: bytes) -> bytes:
        """Return events that an upstream has written in this API itself."""
        return events

    @abstractmethod
    def _begun(self) -> None: ...

    @abstractmethod
    def _block_begun(self, block: Block) -> None: ...

    @abstractmethod
    def _block_grown(self, block: Block, text: str, logprobs: list[Json]) -> None: ...

    @abstractmethod
    def _block_ended(self, block: Block) -> None: ...

    @abstractmethod
    def _ended(self) -> None: ...


def server_sent_event(event: Mapping[str, Any]) -> bytes:
    """Return an event that is named after its ``type``."""
    return b"event: %b\ndata: %b\n\n" % (event["type"].encode(), orjson.dumps(event))


@contextmanager
def _reading() -> Iterator[None]:
    try:
        yield
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise AtollError("the model's answer cannot be read", why=type(error).__name__) from None


def _usage(usage: Mapping[str, Any]) -> Usage:
    return Usage(
        int(usage.get("prompt_tokens") or 0),
        int((usage.get("prompt_tokens_details") or {}).get("cached_tokens") or 0),
        int(usage.get("completion_tokens") or 0),
        int((usage.get("completion_tokens_details") or {}).get("reasoning_tokens") or 0),
    )


def _logprob(entry: Mapping[str, Any]) -> Json:
    def describe_token(one: Mapping[str, Any]) -> Json:
        return {"token": one["token"], "logprob": one["logprob"], "bytes": one.get("bytes") or []}

    return describe_token(entry) | {"top_logprobs": [*map(describe_token, entry.get("top_logprobs") or ())]}
