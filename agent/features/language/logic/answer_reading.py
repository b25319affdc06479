"""Reads from a model server's answer how many tokens it has, whether it reports an error, and whether it is whole.

Source: OpenAI API reference, "Chat Completions" and "Responses"; Anthropic API reference, "Streaming Messages";
llama.cpp ``tools/server/README.md`` (``timings``).
"""

import re
from typing import Any, Final

import orjson

from agent.features.language.logic.server_errors import ServerError, read_error
from agent.features.language.logic.several_choices import SeveralChoices, count_choices
from agent.features.language.logic.token_estimates import TOKEN_BYTES_MAX, estimate_piece, read_tokens_max
from agent.logic.serving.error_responses import ERROR_CHARS_MAX, SERVER_ERROR

TOKENS_MAX: Final = 1 << 30
"""Larger numbers are nonsense."""
FIRST_EVENTS: Final = ("message_start", "response.created")
LAST_EVENTS: Final = ("message_stop", "response.completed", "response.incomplete")
ERROR_EVENTS: Final = ("error", "response.failed")
BROKEN_OFF: Final = ("error", "abort")
"""Values of ``finish_reason`` with which vLLM and SGLang give an answer up."""
WITHOUT_CONTENT: Final = frozenset({"role", "type", "stop_reason", "stop_sequence", "container"})
"""The keys of a delta that a server may send before it has written anything, or after that."""
KNOWN_KEYS: Final = frozenset({"choices", "type", "object", "delta", "usage", "timings", "message", "error"})
"""An event without any of them has an unknown form, and may be content."""
UNUSUAL_KEYS: Final = frozenset({"error", "type", "timings"})
_TEXT: Final = re.compile(rb'"(?:content|text|reasoning_content|reasoning|thinking)": ?"((?:[^"\\]|\\.)+)"')
_TOKEN: Final = re.compile(rb'(?:[^"\\\n]|\\.)+')
"""The inside of one JSON string."""
_NULL_USAGE: Final = re.compile(rb', ?"usage": ?null|(?<=\{)"usage": ?null, ?')


class AnswerReading:
    """What one answer has said so far."""

    def __init__(self, *, hides_usage: bool = False, hides_null_usage: bool = False) -> None:
        """Begin an answer.

        Args:
            hides_usage: remove the event with the usage, which the client has not asked for.
            hides_null_usage: also remove ``"usage": null`` from the other events.
        """
        self._hides_usage = hides_usage
        self._hides_null_usage = hides_null_usage
        self._before_token = b""
        self._after_token = b""
        """The latest event that had one token and no other news, without that token."""
        self.several: SeveralChoices | None = None
        """Set if the request may have several choices."""
        self.has_null_usage = False
        self.whole: dict[str, Any] = {}
        """The answer, if it is no stream."""
        self.has_data = False
        """Whether anything has come but comments and ``[DONE]``."""
        self.has_text = False
        """Whether a token has come. Anthropic's API reports one before it has."""
        self.finish_reason: Any = None
        self.has_end = False
        """Whether the server has said that the answer is over."""
        self.expects_end = False
        """Whether it has said that more will follow."""
        self.error_status = 0
        """The status that stands for an error inside the answer; 0 if there is none."""
        self.error: ServerError | None = None
        """The first error that the server has reported in place of a part of its answer."""
        self.error_events: list[bytes] = []
        """The events with such errors that the latest ``read_events`` has read."""
        self._has_new_error = False
        self.prompt_tokens = 0
        """As reported, without the cached ones."""
        self.cached_tokens = 0
        self._reported_tokens = 0
        self.unreported_tokens = 0
        """An estimate of what the server has written since its last report."""
        self._guessed_tokens = 0
        """The part of that estimate beyond one token for each event of a stream."""

    @property
    def answer_tokens(self) -> int:
        """Tokens written so far; none before real content or the end, whatever the server has reported."""
        return self._reported_tokens + self.unreported_tokens if self.has_text or self._is_finished else 0

    def count_answer(self, request: dict[str, Any]) -> int:
        """Return ``answer_tokens`` for the bill: an estimate for a stream stays within the request's limit.

        Some servers ignore the limit, which must not make their answers free. More events than it allows show that.
        """
        if request.get("max_tokens") == 0 and request.get("echo") and self.has_usage and not self._reported_tokens:
            return 0  # its text is the prompt
        tokens = self.answer_tokens
        if not self._guessed_tokens or self.whole:
            return tokens
        limit = read_tokens_max(request) * count_choices(request)
        return min(tokens, limit) if limit and tokens - self._guessed_tokens <= limit else tokens

    @property
    def _is_finished(self) -> bool:
        return self.has_end and self.error is None

    @property
    def has_usage(self) -> bool:
        """Whether the server has reported the prompt's tokens."""
        return self.prompt_tokens + self.cached_tokens > 0

    @property
    def is_blank(self) -> bool:
        """Whether the server calls an answer finished for which it has counted no token, not even the closing one."""
        return self.finish_reason == "stop" and self.has_usage and not (self.answer_tokens or self.has_text)

    def read_events(self, events: bytes) -> bytes:
        """Read whole events of a stream, and return them as the client gets them."""
        self.error_events = []
        shown = b"\n\n".join([event for event in events.split(b"\n\n") if not event or self._read_event(event)])
        if self._hides_null_usage and self.has_null_usage:
            return _NULL_USAGE.sub(b"", shown)
        return shown

    def read_whole(self, content: dict[str, Any]) -> None:
        """Read an answer that is no stream."""
        self.whole = content
        self.has_end = True
        if self.several is None and self._read_usual(content):
            return
        self.unreported_tokens += estimate_piece(content.get("content") or content.get("output"))
        self._read_object(content)

    def _read_usual(self, content: dict[str, Any]) -> bool:
        """Read a finished completion that reports its tokens, which then need no estimate; False for any other."""
        match content:
            case {"choices": [{"finish_reason": str(reason)}], "usage": {"completion_tokens": int(tokens)} as usage}:
                if not 0 < tokens <= TOKENS_MAX or reason in BROKEN_OFF or not UNUSUAL_KEYS.isdisjoint(content):
                    return False
                self.finish_reason = reason
                self.has_text = self.expects_end = True
                self._read_usage(usage)
                return True
            case _:
                return False

    def _read_event(self, event: bytes) -> bool:
        """Return whether the client gets the event. Most differ only in their token, and need no parsing."""
        before = self._before_token
        if before and event.startswith(before) and event.endswith(self._after_token):
            token = event[len(before) : -len(self._after_token)]
            if len(token) <= TOKEN_BYTES_MAX and _TOKEN.fullmatch(token):
                self.unreported_tokens += 1
                return True
        unreported = self.unreported_tokens
        is_shown = self._parse_event(event)
        self._guessed_tokens += max(0, self.unreported_tokens - unreported - 1)
        if self._has_new_error:
            self._has_new_error = False
            self.error_events.append(event)
            return True
        if is_shown and self.unreported_tokens == unreported + 1 and (text := _TEXT.search(event)):
            self._before_token = event[: text.start(1)]
            self._after_token = event[text.end(1) :]
        return is_shown

    def _parse_event(self, event: bytes) -> bool:
        lines = []
        is_error = False
        is_ping = False
        for line in event.split(b"\n"):
            name, _, value = line.partition(b":")
            if name in (b"data", b"error"):  # older releases of llama.cpp use the latter
                lines.append(value)
            is_error |= name == b"error" or (name == b"event" and value.strip() == b"error")
            is_ping |= name == b"event" and value.strip() == b"ping"
        if is_ping:
            return True
        data = b"\n".join(lines).strip()
        content = _parse(data or event)
        self.has_data |= is_error or bool(content) or data not in (b"", b"[DONE]")
        if is_error:
            self._note_error(content, data)
        elif data == b"[DONE]":
            self.has_end = True
        elif data:
            self.unreported_tokens += bool(content) and KNOWN_KEYS.isdisjoint(content)
            self._read_object(content)
            return not (self._hides_usage and _has_only_usage(content))
        elif content:  # the server cannot stream
            self.read_whole(content)
        return True

    def _read_object(self, content: dict[str, Any]) -> None:
        kind = content.get("type") or content.get("object")
        if content.get("error") or kind in ERROR_EVENTS:
            self._note_error(content)
        self.expects_end |= kind in FIRST_EVENTS
        self.has_end |= kind in LAST_EVENTS
        self.unreported_tokens += _estimate_delta(content.get("delta"))
        for choice in _choices(content):
            written = choice.get("delta") or choice.get("message") or choice.get("text")
            self.unreported_tokens += _estimate_delta(written) or bool(choice.get("token_ids"))
            reason = choice.get("finish_reason")
            self.expects_end |= "finish_reason" in choice
            self.has_end |= bool(reason)
            self.finish_reason = reason or self.finish_reason
            if reason in BROKEN_OFF:
                self.error_status = self.error_status or SERVER_ERROR
        self.has_text |= self.unreported_tokens > 0
        self.has_null_usage |= content.get("usage", "") is None
        unreported = self.unreported_tokens
        if timings := _object(content, "timings"):
            self._note_tokens(*(read_count(timings, name) for name in ("prompt_n", "cache_n", "predicted_n")))
        if usage := _object(content.get("response") or content.get("message") or content, "usage"):
            self._read_usage(usage)
        if timings and self.several is not None and self._reported_tokens == timings.get("predicted_n"):
            self._add_choices(self.several, _choices(content), unreported)

    def _add_choices(self, several: SeveralChoices, choices: list[dict[str, Any]], unreported: int) -> None:
        """Turn llama-server's report on one choice into the figures of all; ``unreported``: as before that report."""
        reported = self._reported_tokens
        if self.whole:
            self.prompt_tokens += several.estimate_other_prompts()
            self.unreported_tokens = sum(several.estimate_answer(choice, reported) for choice in choices[1:])
            return
        if all(choice.get("finish_reason") for choice in choices):
            several.add_report(self.prompt_tokens, self.cached_tokens, reported)
            self.prompt_tokens = several.prompt_tokens
            self.cached_tokens = several.cached_tokens
            unreported = max(0, unreported - reported)
        self._reported_tokens = several.answer_tokens
        self.unreported_tokens = unreported

    def _read_usage(self, usage: dict[str, Any]) -> None:
        answer = read_count(usage, "completion_tokens") or read_count(usage, "output_tokens")
        prompt = read_count(usage, "prompt_tokens") or read_count(usage, "input_tokens")
        if not prompt:  # rerankers report only the sum
            prompt = max(0, read_count(usage, "total_tokens") - answer)
        details = usage.get("prompt_tokens_details") or usage.get("input_tokens_details")
        cached = min(prompt, read_count(details, "cached_tokens"))
        prompt -= cached
        # Anthropic's API counts these two beside ``input_tokens``.
        if "prompt_tokens" not in usage:
            prompt += read_count(usage, "cache_creation_input_tokens")
            cached += read_count(usage, "cache_read_input_tokens")
        self._note_tokens(prompt, cached, answer)

    def _note_tokens(self, prompt: int, cached: int, answer: int) -> None:
        """Anthropic's API spreads the numbers over two events, so a missing one keeps its value."""
        if prompt or cached:
            self.prompt_tokens = prompt
            self.cached_tokens = cached
        if answer:
            self._reported_tokens = answer
            self.unreported_tokens = 0
            self._guessed_tokens = 0

    def _note_error(self, content: dict[str, Any], text: bytes = b"") -> None:
        self.has_end = True
        self._has_new_error = True
        if self.error is None:
            said = (text or orjson.dumps(content))[:ERROR_CHARS_MAX].decode("utf-8", "replace")
            self.error = read_error(content, said)
            self.error_status = self.error_status or self.error.status


def read_count(content: Any, name: str) -> int:
    """Return a number of tokens that the server has reported; 0 if it has not."""
    found = content.get(name) if isinstance(content, dict) else None
    return found if isinstance(found, int) and 0 <= found <= TOKENS_MAX else 0


def _estimate_delta(delta: Any) -> int:
    """Return the tokens of a piece; one if it has no text, but something else, such as sound or the id of a call."""
    if tokens := estimate_piece(delta):
        return tokens
    return isinstance(delta, dict) and any(value for name, value in delta.items() if name not in WITHOUT_CONTENT)


def _parse(data: bytes) -> dict[str, Any]:
    try:
        content = orjson.loads(data)
    except orjson.JSONDecodeError:
        return {}
    return content if isinstance(content, dict) else {}


def _object(content: Any, name: str) -> dict[str, Any]:
    found = content.get(name) if isinstance(content, dict) else None
    return found if isinstance(found, dict) else {}


def _choices(content: dict[str, Any]) -> list[dict[str, Any]]:
    choices = content.get("choices")
    return [choice for choice in choices if isinstance(choice, dict)] if isinstance(choices, list) else []


def _has_only_usage(content: dict[str, Any]) -> bool:
    """Most servers send the usage without choices, and some with an empty one."""
    if not content.get("usage") or content.get("error"):
        return False
    return not any(
        choice.get("finish_reason") or choice.get("text") or any(_object(choice, "delta").values())
        for choice in _choices(content)
    )
