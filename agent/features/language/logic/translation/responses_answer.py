"""Writes an answer in the form of OpenAI's Responses API.

Source: OpenAI API reference, "The response object" and "Streaming events".
"""

from collections.abc import Mapping
from typing import Any, Final

import orjson

from agent.features.language.logic.openai_response_bodies import openai_error
from agent.features.language.logic.translation.answer_blocks import AnswerBlocks, Block
from agent.features.language.logic.translation.chat_request import Json

_REPEATED: Final[Mapping[str, Any]] = {
    "model": "",
    "instructions": None,
    "max_output_tokens": None,
    "metadata": {},
    "parallel_tool_calls": True,
    "reasoning": None,
    "temperature": None,
    "text": {"format": {"type": "text"}},
    "tool_choice": "auto",
    "tools": [],
    "top_p": None,
}
"""Parameters that a response repeats, with their defaults."""
_INCOMPLETE: Final = {"length": "max_output_tokens", "content_filter": "content_filter"}
"""By ``finish_reason``."""
_EVENTS: Final = {
    "thoughts": "response.reasoning_text",
    "text": "response.output_text",
    "call": "response.function_call_arguments",
}


class ResponsesAnswer(AnswerBlocks):
    """Each block is an item of the response's ``output``."""

    def __init__(self, request: Mapping[str, Any], request_id: str, created: int) -> None:
        """``created``: Unix seconds."""
        super().__init__(request_id)
        self._created, self._sequence = created, 0
        # As JSON, since parsed tools take ten times the memory.
        self._repeated = {
            name: orjson.Fragment(orjson.dumps(default if request.get(name) is None else request[name]))
            for name, default in _REPEATED.items()
        }

    def whole(self) -> bytes:
        """See the base class."""
        return orjson.dumps(self._final())

    def failure(self, status: int, body: bytes) -> bytes:
        """See the base class."""
        error = orjson.loads(openai_error(status, body))["error"]
        # The reference has the fields in the event itself, but OpenAI's clients raise only if there is ``error``.
        self._emit("error", code=error["code"], message=error["message"], param=error["param"], error=error)
        if self._has_begun:
            failed = {"error": {"code": "server_error", "message": error["message"]}}
            self._emit("response.failed", response=self._response("failed") | failed)
        return self.events()

    def pass_on(self, events: bytes) -> bytes:
        """See the base class."""
        self._sequence += (b"\n" + events).count(b"\ndata:")
        return events

    def _begun(self) -> None:
        self._emit("response.created", response=self._response("in_progress"))
        self._emit("response.in_progress", response=self._response("in_progress"))

    def _block_begun(self, block: Block) -> None:
        empty: Json = {} if block.kind == "call" else {"content": []}
        item = self._item(block) | empty | {"status": "in_progress"}
        self._emit("response.output_item.added", output_index=block.index, item=item)
        if block.kind != "call":
            self._emit("response.content_part.added", **self._place(block), part=_part(block))

    def _block_grown(self, block: Block, text: str, logprobs: list[Json]) -> None:
        more = {"logprobs": _without_bytes(logprobs)} if block.kind == "text" else {}
        self._emit(f"{_EVENTS[block.kind]}.delta", **self._place(block), delta=text, **more)

    def _block_ended(self, block: Block) -> None:
        done, place = f"{_EVENTS[block.kind]}.done", self._place(block)
        item = self._item(block)
        if block.kind == "call":
            self._emit(done, **place, arguments=item["arguments"])
        else:
            more = {"logprobs": _without_bytes(block.logprobs)} if block.kind == "text" else {}
            self._emit(done, **place, text=block.text, **more)
            self._emit("response.content_part.done", **place, part=_part(block))
        self._emit("response.output_item.done", output_index=block.index, item=item)

    def _ended(self) -> None:
        response = self._final()
        self._emit(f"response.{response['status']}", response=response)

    def _emit(self, kind: str, **fields: Any) -> None:
        self._events.append({"type": kind, "sequence_number": self._sequence, **fields})
        self._sequence += 1

    def _response(self, status: str) -> Json:
        return {
            "id": f"resp_{self._id}",
            "object": "response",
            "created_at": self._created,
            "status": status,
            "error": None,
            "incomplete_details": None,
            "output": [],
            "usage": None,
            **self._repeated,
        }

    def _final(self) -> Json:
        reason, usage = _INCOMPLETE.get(str(self._finish)), self.usage
        return self._response("incomplete" if reason else "completed") | {
            "incomplete_details": reason and {"reason": reason},
            "output": [*map(self._item, self._blocks)],
            "usage": {
                "input_tokens": usage.prompt,
                "input_tokens_details": {"cached_tokens": usage.cached, "cache_write_tokens": 0},
                "output_tokens": usage.answer,
                "output_tokens_details": {"reasoning_tokens": usage.thoughts},
                "total_tokens": usage.prompt + usage.answer,
            },
        }

    def _item(self, block: Block) -> Json:
        found = {"id": self._item_id(block), "status": "incomplete" if block.is_cut else "completed"}
        if block.kind == "call":
            call = {"call_id": block.call_id, "name": block.name, "arguments": block.text}
            return {"type": "function_call", **found, **call}
        if block.kind == "thoughts":
            return {"type": "reasoning", **found, "summary": [], "content": [_part(block)]}
        return {"type": "message", **found, "role": "assistant", "content": [_part(block)]}

    def _item_id(self, block: Block) -> str:
        start = {"thoughts": "rs", "text": "msg", "call": "fc"}[block.kind]
        return f"{start}_{self.item_key}_{block.index}"

    def _place(self, block: Block) -> Json:
        part = {} if block.kind == "call" else {"content_index": 0}
        return {"item_id": self._item_id(block), "output_index": block.index, **part}


def _part(block: Block) -> Json:
    if block.kind == "thoughts":
        return {"type": "reasoning_text", "text": block.text}
    logprobs = [*block.logprobs]  # the event is written when the block may have grown
    return {"type": "output_text", "text": block.text, "annotations": [], "logprobs": logprobs}


def _without_bytes(logprobs: list[Json]) -> list[Json]:
    """Return log probabilities as events have them."""

    def short(one: Json) -> Json:
        return {"token": one["token"], "logprob": one["logprob"]}

    return [short(logprob) | {"top_logprobs": [*map(short, logprob["top_logprobs"])]} for logprob in logprobs]
