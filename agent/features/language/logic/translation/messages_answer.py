"""Writes answers and errors in the form of Anthropic's Messages API.

Source: Claude API reference, "Create a Message", "Streaming Messages" and "Errors".
"""

from collections.abc import Mapping
from typing import Any, Final

import orjson

from agent.features.language.logic.translation.answer_blocks import AnswerBlocks, Block
from agent.features.language.logic.translation.chat_request import Json
from agent.features.language.logic.translation.messages_request import wants_thoughts
from agent.logic.serving.error_responses import SERVER_ERROR, error_message

_ERRORS: Final = {
    401: "authentication_error",
    403: "permission_error",
    404: "not_found_error",
    429: "rate_limit_error",
    503: "overloaded_error",
    504: "timeout_error",
}
_DELTAS: Final = {
    "thoughts": ("thinking_delta", "thinking"),
    "text": ("text_delta", "text"),
    "call": ("input_json_delta", "partial_json"),
}
"""Type of a delta, and its field."""


class MessagesAnswer(AnswerBlocks):
    """Each block is one of the message's ``content``."""

    def __init__(self, request: Mapping[str, Any], request_id: str, _created: int) -> None:
        """Arguments as those of ``ResponsesAnswer``."""
        super().__init__(request_id, has_thoughts=wants_thoughts(request))
        self._model = request["model"]

    def whole(self) -> bytes:
        """See the base class."""
        return orjson.dumps(self._message() | self._stop())

    def failure(self, status: int, body: bytes) -> bytes:
        """See the base class."""
        self._events.append(orjson.loads(anthropic_error(status, body)))
        return self.events()

    def _begun(self) -> None:
        # The numbers of tokens are known at the end, where the API lets them be corrected.
        self._events.append({"type": "message_start", "message": self._message()})

    def _block_begun(self, block: Block) -> None:
        self._emit("content_block_start", block, content_block=_content(block))

    def _block_grown(self, block: Block, text: str, _logprobs: list[Json]) -> None:
        kind, name = _DELTAS[block.kind]
        self._emit("content_block_delta", block, delta={"type": kind, name: text})

    def _block_ended(self, block: Block) -> None:
        self._emit("content_block_stop", block)

    def _ended(self) -> None:
        last = {"type": "message_delta", "delta": self._stop(), "usage": self._usage()}
        self._events += [last, {"type": "message_stop"}]

    def _emit(self, kind: str, block: Block, **fields: Any) -> None:
        self._events.append({"type": kind, "index": block.index, **fields})

    def _message(self) -> Json:
        return {
            "id": f"msg_{self._id}",
            "type": "message",
            "role": "assistant",
            "model": self._model,
            "content": [*map(_content, self._blocks)],
            "stop_reason": None,
            "stop_sequence": None,
            "usage": self._usage(),
        }

    def _stop(self) -> Json:
        if self._finish == "length":
            reason = "max_tokens"
        elif self._finish == "content_filter":
            reason = "refusal"
        elif any(block.kind == "call" for block in self._blocks):  # vLLM says stop if a call was required
            reason = "tool_use"
        else:
            reason = "stop_sequence" if self._stop_text else "end_turn"
        text = self._stop_text if reason == "stop_sequence" else None
        return {"stop_reason": reason, "stop_sequence": text}

    def _usage(self) -> Json:
        usage = self.usage
        return {
            "input_tokens": usage.prompt - usage.cached,
            "cache_read_input_tokens": usage.cached,
            "cache_creation_input_tokens": 0,
            "output_tokens": usage.answer,
        }


def _content(block: Block) -> Json:
    if block.kind == "thoughts":
        return {"type": "thinking", "thinking": block.text, "signature": ""}
    if block.kind == "text":
        return {"type": "text", "text": block.text}
    try:
        arguments = orjson.loads(block.text)
    except orjson.JSONDecodeError:  # they have not come yet, or were cut off
        arguments = None
    # As they were written: orjson reads deeper objects than it writes.
    given = orjson.Fragment(block.text) if isinstance(arguments, dict) else {}
    return {"type": "tool_use", "id": block.call_id, "name": block.name, "input": given}


def anthropic_error(status: int, body: bytes) -> bytes:
    """Convert the protocol's error object; ``body`` may be anything."""
    kind = _ERRORS.get(status, "invalid_request_error" if status < SERVER_ERROR else "api_error")
    return orjson.dumps({"type": "error", "error": {"type": kind, "message": error_message(body)}})
