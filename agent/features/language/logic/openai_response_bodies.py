"""Writes what a language model answers in the forms of OpenAI's API.

Source: OpenAI API reference, "Create chat completion", "Create completion" and "Error codes"; WHATWG HTML, section 9.2.
"""

import codecs
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import orjson

from agent.logic.serving.error_responses import QuotaUsedUp
from agent.logic.serving.language_interface import SERVER_FIELDS

DONE: Final = b"data: [DONE]\n\n"
_KINDS: Final = {401: "authentication_error", 403: "permission_error", 404: "not_found_error", 429: "rate_limit_error"}


@dataclass(slots=True)
class TextResponse:
    """Writes the answers to one request."""

    id: str
    model: str
    created: int
    """Unix seconds."""
    is_chat: bool
    has_usage: bool = False
    """Whether the client wants the numbers of tokens at the end of a stream."""

    _begun: set[int] = field(default_factory=set)
    """Indexes of choices of which the client has got something."""
    _offsets: dict[int, "_Offsets"] = field(default_factory=dict)
    """By the index of the choice."""

    def whole(self, answer: Mapping[str, Any]) -> bytes:
        """Return the only answer; ``answer`` is the model's last one."""
        kind = "chat.completion" if self.is_chat else "text_completion"
        choices = [
            self._choice(choice, {"message": _message(choice)} if self.is_chat else {"text": choice["text"]})
            for choice in _choices(answer)
        ]
        return self._packed(kind, choices, {"usage": answer["usage"]})

    def event(self, answer: Mapping[str, Any]) -> bytes:
        """Return the events for a piece of text; the last one ends the stream."""
        kind = "chat.completion.chunk" if self.is_chat else "text_completion"
        events = []
        for choice in _choices(answer):  # some clients read only the first choice of an event
            delta = {"delta": self._delta(choice)} if self.is_chat else {"text": choice["text"]}
            usage = {"usage": None} if self.has_usage else {}
            events.append(self._packed(kind, [self._choice(choice, delta)], usage))
        if "usage" in answer and self.has_usage:
            events.append(self._packed(kind, [], {"usage": answer["usage"]}))
        found = b"".join(b"data: %b\n\n" % event for event in events)
        return found + DONE if "usage" in answer else found

    def _delta(self, answer: Mapping[str, Any]) -> dict[str, Any]:
        """Return the new part of a message. The role is sent only once, because clients concatenate repeated texts."""
        text, index = answer["text"], answer.get("index", 0)
        others = {name: answer[name] for name in ("reasoning_content", "tool_calls") if name in answer}
        if index in self._begun:
            return {"content": text, **others} if text else others
        self._begun.add(index)
        return {"role": "assistant", "content": None if others and not text else text, **others}

    def _choice(self, answer: Mapping[str, Any], content: Mapping[str, Any]) -> dict[str, Any]:
        logprobs, index = answer.get("logprobs"), answer.get("index", 0)
        if logprobs is not None and self.is_chat:
            logprobs = {"content": logprobs, "refusal": None}
        elif logprobs is not None:
            logprobs = _columns(logprobs, self._offsets.setdefault(index, _Offsets()))
        finish = answer.get("finish_reason")
        return {"index": index, **content, "logprobs": logprobs, "finish_reason": finish}

    def _packed(self, kind: str, choices: list[dict[str, Any]], more: Mapping[str, Any]) -> bytes:
        content = {"id": self.id, "object": kind, "created": self.created, "model": self.model}
        return orjson.dumps({**content, "choices": choices, **more})


def _choices(answer: Mapping[str, Any]) -> Sequence[Mapping[str, Any]]:
    """Return the parts of an answer: one for each choice if the client wants several."""
    found: Sequence[Mapping[str, Any]] = answer.get("choices") or [answer]
    return found


def _message(answer: Mapping[str, Any]) -> dict[str, Any]:
    text, calls = answer["text"], answer.get("tool_calls")
    found = {"role": "assistant", "content": text, "refusal": None}
    if thoughts := answer.get("reasoning_content"):
        found["reasoning_content"] = thoughts
    if calls:
        found["content"] = text or None
        found["tool_calls"] = [{key: value for key, value in call.items() if key != "index"} for call in calls]
    return found


class _Offsets:
    """Counts the characters of a text whose tokens may each hold only a part of a character."""

    def __init__(self) -> None:
        self._decoder, self._chars = codecs.getincrementaldecoder("utf-8")("replace"), 0

    def add(self, content: Iterable[int]) -> int:
        """Return where the token with these bytes begins."""
        found = self._chars
        self._chars += len(self._decoder.decode(bytes(content)))
        return found


def _columns(logprobs: list[dict[str, Any]], offsets: _Offsets) -> dict[str, Any]:
    """Return the probabilities as completions have them: a list for each property."""
    return {
        "tokens": [logprob["token"] for logprob in logprobs],
        "token_logprobs": [logprob["logprob"] for logprob in logprobs],
        "top_logprobs": [*map(_alternatives, logprobs)],
        "text_offset": [offsets.add(logprob.get("bytes", ())) for logprob in logprobs],
    }


def _alternatives(token: Mapping[str, Any]) -> dict[str, float] | None:
    """Return the most probable tokens by their texts; None for the first token of a prompt, which follows nothing."""
    if token["logprob"] is None:
        return None
    found: dict[str, float] = {}
    for logprob in token["top_logprobs"]:  # parts of characters all have the same text
        found.setdefault(logprob["token"], logprob["logprob"])
    return found


def joined_answers(answers: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Merge the last answers to several prompts into one answer, with the choices in the order of the prompts."""
    choices: list[Mapping[str, Any]] = []
    usage, cached = dict.fromkeys(("prompt_tokens", "completion_tokens", "total_tokens"), 0), 0
    for answer in answers:
        choices += _choices(answer)
        usage = {name: count + answer["usage"][name] for name, count in usage.items()}
        cached += answer["usage"]["prompt_tokens_details"]["cached_tokens"]
    return {
        "choices": [{**choice, "index": index} for index, choice in enumerate(choices)],
        "usage": {**usage, "prompt_tokens_details": {"cached_tokens": cached}},
    }


def list_response(answer: str, model: str) -> bytes:
    """Return an encoder's answer, a JSON object, as a list of the API; its numbers are not parsed."""
    more = orjson.dumps({"object": "list", "model": model})
    return b"%b,%b" % (more[:-1], answer.encode()[1:])


def openai_error(status: int, body: bytes) -> bytes:
    """Convert the protocol's error object; ``body`` may be anything."""
    try:
        found = orjson.loads(body)
        text, code = str(found["error"]), found.get("code")
        fields = dict(found.get(SERVER_FIELDS, ()))
    except (ValueError, LookupError, TypeError, AttributeError):
        text, code, fields = body[:1000].decode("utf-8", "replace"), None, {}
    if status == 404 and code is None:  # noqa: PLR2004 - HTTP's "Not Found"
        code = "model_not_found"
    kind = _KINDS.get(status, "invalid_request_error" if status < 500 else "server_error")  # noqa: PLR2004 - HTTP's classes
    if code == QuotaUsedUp.code:
        kind = code
    return orjson.dumps({"error": {"message": text, "type": kind, "param": None, "code": code} | fields})
