"""Reads a request for text: the body of a chat completion or a completion of OpenAI's API.

A parameter that would change the answer, and that is not supported, is refused by name instead of being ignored.

Source: OpenAI API reference, "Create chat completion" and "Create completion".
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from types import MappingProxyType
from typing import Any, Final

import orjson

from agent.features.language.logic.api_limits import LOGPROBS_MAX
from agent.features.language.logic.encoder_request import Text, is_token, read_text
from agent.features.language.logic.message_roles import OTHER_NAMES
from agent.features.language.logic.requested_tools import (
    Tools,
    arguments_in,
    call_id,
    name_results,
    read_calls,
    read_tools,
)
from agent.foundation.errors import UsageError
from agent.logic.serving.json_size_limits import check_json_size
from agent.logic.serving.token_cost import CHOICES_MAX

STOPS_MAX: Final = 16
"""The most texts that end the answer; OpenAI takes four, and other servers more."""
STOP_CHARS_MAX: Final = 256

MIN_P: Final = 0.05
"""Default of ``min_p``, as in llama.cpp: among its many improbable tokens, a small model would soon choose nonsense."""
BIASES_MAX: Final = 1024

_READ: Final = frozenset(
    {
        "messages",
        "prompt",
        "max_tokens",
        "max_completion_tokens",
        "temperature",
        "top_p",
        "seed",
        "stop",
        "stream",
        "logprobs",
        "top_logprobs",
        "response_format",
        "top_k",
        "min_p",
        "repetition_penalty",
        "tools",
        "tool_choice",
        "parallel_tool_calls",
        "n",
        "frequency_penalty",
        "presence_penalty",
        "logit_bias",
        "reasoning_effort",
        "chat_template_kwargs",
        "continue_final_message",
        "echo",
    }
)
_WITHOUT_EFFECT: Final = frozenset(
    {
        "model",
        "task",
        "user",
        "metadata",
        "store",
        "stream_options",
        "service_tier",
        "safety_identifier",
        "prompt_cache_key",
        "prompt_cache_retention",
        "prompt_cache_options",
        "cache_prompt",
        "cache_control",
        "keep_alive",
        "prediction",
        "request_id",
        "priority",
        "id_slot",
        "timings_per_token",
        "return_progress",
    }
)
"""Parameters that do not affect the text. They are about caches, speed and accounting, or the translation from another
API has already used them.
"""
COUNT_ONLY: Final[Mapping[str, Any]] = MappingProxyType({"max_tokens": 1, "metadata": "count"})
"""Asks only for the number of the prompt's tokens. Earlier releases ignore ``metadata``, and write one token."""
NO_DEFAULTS: Final[Mapping[str, Any]] = MappingProxyType({})
_NEUTRAL: Final[Mapping[str, tuple[Any, ...]]] = {
    "best_of": (1,),
    "suffix": ("",),
    "functions": ([],),
    "function_call": ("none",),
    "modalities": (["text"],),
    "verbosity": ("medium",),
    "typical_p": (1,),
    "repeat_penalty": (1,),
    "length_penalty": (1,),
    "min_tokens": (0,),
    "use_beam_search": (False,),
    "ignore_eos": (False,),
    "stop_token_ids": ([],),
    "skip_special_tokens": (True,),
    "include_stop_str_in_output": (False,),
    "add_generation_prompt": (False,),  # vLLM wants it beside continue_final_message
}
"""Parameters that are not supported, with the values that clients send although they want nothing."""

_SUCCESSORS: Final = {"functions": "tools", "function_call": "tool_choice"}
"""Parameters that OpenAI has replaced."""
_SIMILAR: Final = 0.8
"""How similar an unknown name must be to a parameter's name to be taken for that parameter. One such name is
llama.cpp's ``repeat_penalty``.
"""

"""Names of OpenAI's API, and those that models know."""
_THOUGHTS: Final = ("reasoning_content", "thinking", "reasoning")
"""The keys under which a message may hold its thoughts, from which some models continue after a call. transformers
reads these keys, too.
"""
_MESSAGE: Final = '{"role": "user", "content": "..."}'


@dataclass(frozen=True, slots=True)
class Sampling:
    """How the next token is chosen."""

    temperature: float = 1.0
    """0: always the most probable token."""
    top_p: float = 1.0
    """Only among the most probable tokens that together have this probability."""
    top_k: int = 0
    """Choose only among this many of the most probable tokens; 0: all. OpenAI's API lacks this and
    ``repetition_penalty``.
    """
    repetition_penalty: float = 1.0
    """Above 1, tokens that have already occurred become less probable."""
    frequency_penalty: float = 0.0
    """Subtracted from a token's score for each time that the answer has it."""
    presence_penalty: float = 0.0
    """Subtracted from the score of each token that the answer has."""
    logit_bias: tuple[tuple[int, float], ...] = ()
    """Tokens, and what is added to their scores."""
    min_p: float = 0.0
    """Choose only among tokens with at least this fraction of the highest probability. Not in OpenAI's API."""


@dataclass(frozen=True, slots=True)
class TextRequest:
    """What a client wants generated."""

    messages: tuple[Mapping[str, Any], ...] | None
    """The conversation, as chat templates expect it; None for a plain completion."""
    prompt: Text
    """The text to continue, or its tokens, if there are no messages."""
    tokens_max: int | None
    sampling: Sampling
    seed: int | None
    stop: tuple[str, ...]
    schema: str | None
    """JSON schema of the answer, as text; None: any text."""
    logprobs: int | None
    """Number of alternatives to report for each token; None: no probabilities."""
    is_stream: bool
    """Whether the text comes in pieces, as it is generated."""
    tools: Tools
    choices: int
    """Number of answers."""
    template_options: Mapping[str, Any]
    """Further variables of the chat template."""
    given: Mapping[str, Any]
    """The parameters from which all this was read."""
    continues: bool = False
    """Whether the answer continues the last message, which is the model's, instead of being a new one."""
    echoes: bool = False
    """Whether the answer begins with the prompt, also in its log probabilities."""

    @property
    def is_new_message(self) -> bool:
        """Whether the answer is a text of its own, and not the continuation of another text."""
        return self.messages is not None and not self.continues

    @property
    def is_confined(self) -> bool:
        """Whether the answer has a grammar."""
        return self.schema is not None or bool(self.tools.functions)

    @property
    def may_be_text(self) -> bool:
        """Whether the answer may be any text, and need not be JSON or a call."""
        return self.schema is None and not self.tools.is_required


def read_text_request(content: Any, defaults: Mapping[str, Any] = NO_DEFAULTS) -> TextRequest:
    """Check the body and return what it asks for; ``defaults``: parameters that the model's makers recommend.

    Raises:
        UsageError: the text names the parameter.
    """
    if not isinstance(content, dict):
        raise UsageError("the request is not a JSON object", mend='send {"messages": [...]}')
    given = {**defaults, **{name: value for name, value in content.items() if value is not None}}
    for name, value in given.items():
        if name not in _READ and not _is_unused(name, value):
            raise _unsupported(name)
    messages = _messages(given["messages"]) if "messages" in given else None
    if (messages is None) == ("prompt" not in given):
        raise UsageError("the request needs either messages (a list) or prompt (a text)")
    echoes = _echoes(given)
    tokens_max = read_number(given, "max_completion_tokens", 1, 1 << 31, is_integer=True)
    if tokens_max is None:
        tokens_max = read_number(given, "max_tokens", 0 if echoes else 1, 1 << 31, is_integer=True)
    check_begun_json(given)
    seed = read_number(given, "seed", -(1 << 63), (1 << 64) - 1, is_integer=True)
    return TextRequest(
        messages,
        _prompt(given.get("prompt", "")),
        None if tokens_max is None else int(tokens_max),
        _sampling(given),
        None if seed is None else int(seed),
        read_stop(given.get("stop", [])),
        _schema(given.get("response_format")),
        _logprobs(given),
        _flag(given, "stream", default=True),
        read_tools(given),
        int(read_number(given, "n", 1, CHOICES_MAX, is_integer=True) or 1),
        read_template_options(given),
        given,
        _flag(given, "continue_final_message", default=True) and _is_begun(messages),
        echoes,
    )


def drop_unused(content: dict[str, Any]) -> None:
    """Remove the parameters that cannot change the answer, since earlier releases refuse some of them."""
    for name, value in [*content.items()]:
        if name != "task" and _is_unused(name, value):
            del content[name]


def _is_unused(name: str, value: Any) -> bool:
    return name in _WITHOUT_EFFECT or value in _NEUTRAL.get(name, ())


def _echoes(given: Mapping[str, Any]) -> bool:
    if not _flag(given, "echo", default=False):
        return False
    if "messages" in given:
        raise UsageError("echo is for completions", mend="send a prompt, or leave it out")
    if given.get("n", 1) != 1:
        raise UsageError("echo is not supported with several answers", mend="leave out n")
    return True


def _unsupported(name: str) -> UsageError:
    close = get_close_matches(name[:80], sorted(_READ), 1, _SIMILAR)
    meant = _SUCCESSORS.get(name) or "".join(close)
    return UsageError(
        f"{name!r:.80} is not supported", mend=f"send {meant}, or leave it out" if meant else "leave it out"
    )


def _prompt(prompt: Any) -> Text:
    """Return the prompt without the list in which some clients send it."""
    if not isinstance(prompt, list) or not prompt or is_token(prompt[0]):
        return read_text(prompt, "prompt")
    if len(prompt) > 1:
        raise UsageError(
            f"prompt is a list of {len(prompt)} texts",
            why="only /v1/completions takes several, and not as a stream",
            mend="send several requests, at the same time if you like",
        )
    return read_text(prompt[0], "prompt")


def check_begun_json(given: Mapping[str, Any]) -> None:
    """Refuse a format for an answer whose JSON the client has begun: every engine would begin it once more."""
    match given:
        case {
            "response_format": {"type": "json_schema" | "json_object"},
            "messages": [*_, {"role": "assistant", "content": str(begun)}],
        } if begun.lstrip().startswith(("{", "[")) and given.get("continue_final_message") is not False:
            raise UsageError(
                "response_format is not supported beside a begun answer",
                why="the model would not continue that JSON, but write a new one after it",
                mend="leave out the last message",
            )


def _is_begun(messages: Sequence[Mapping[str, Any]] | None) -> bool:
    """Whether the client has written the beginning of the answer."""
    last = messages[-1] if messages else {}
    return last.get("role") == "assistant" and bool(last["content"].strip() and "tool_calls" not in last)


def _sampling(given: Mapping[str, Any]) -> Sampling:
    ranges = {
        "temperature": (0, 2),
        "top_p": (0, 1),
        "min_p": (0, 1),
        "repetition_penalty": (0.01, 100),
        "frequency_penalty": (-2, 2),
        "presence_penalty": (-2, 2),
    }
    found = {name: read_number(given, name, *ends) for name, ends in ranges.items()}
    if found["min_p"] is None:
        found["min_p"] = MIN_P
    top_k = read_number(given, "top_k", -1, 1 << 31, is_integer=True)
    return Sampling(
        top_k=max(0, int(top_k or 0)),  # other APIs write -1 for all tokens
        logit_bias=read_biases(given.get("logit_bias", {})),
        **{name: value for name, value in found.items() if value is not None},
    )


def read_biases(value: Any) -> tuple[tuple[int, float], ...]:
    """Return the tokens of ``logit_bias``, each with its bias; raises ``UsageError`` for anything else."""
    if not isinstance(value, dict) or len(value) > BIASES_MAX:
        raise UsageError(f"logit_bias is not an object with at most {BIASES_MAX} tokens")
    if wrong := [name for name in value if not re.fullmatch(r"\d{1,9}", name)]:
        raise UsageError(f"logit_bias has {wrong[0]!r:.40}, which is not the number of a token")
    return tuple((int(name), read_number(value, name, -100, 100) or 0.0) for name in value)


def read_template_options(given: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return what the chat template gets beside messages and functions, such as whether the model thinks first."""
    options, effort = given.get("chat_template_kwargs", {}), given.get("reasoning_effort")
    if not isinstance(options, dict):
        raise UsageError("chat_template_kwargs is not an object")
    if effort is None:
        return options
    if not isinstance(effort, str):
        raise UsageError("reasoning_effort is not a text", mend="send none, low, medium or high")
    return {"reasoning_effort": effort, "enable_thinking": effort != "none", **options}


def _messages(value: Any) -> tuple[Mapping[str, Any], ...]:
    if not isinstance(value, list) or not value:
        raise UsageError("messages is not a list with at least one message", mend=f"send [{_MESSAGE}]")
    check_json_size(*arguments_in(value))
    found = [_message(item, f"messages[{index}]") for index, item in enumerate(value)]
    name_results(found)
    return tuple(found)


def _message(item: Any, where: str) -> dict[str, Any]:
    if not isinstance(item, dict) or not isinstance(item.get("role"), str):
        raise UsageError(f"{where} has no role", mend=f"send {_MESSAGE}")
    content = item.get("content")
    if content is None:
        # A call needs no text, and a function may return nothing.
        if item["role"] not in ("assistant", "tool", "function"):
            raise UsageError(f"{where} has no content", mend=f"send {_MESSAGE}")
        content = ""
    if isinstance(content, list):
        content = "".join(_part(part, where) for part in content)
    if not isinstance(content, str):
        raise UsageError(
            f"content of {where} is neither a text nor a list of parts",
            why=f"given {content!r:.40}",
            mend=f"send {_MESSAGE}",
        )
    # Templates may read any key, such as name, and expect none to be null.
    found = {name: field for name, field in item.items() if field is not None and name != "tool_calls"}
    found |= {"role": OTHER_NAMES.get(item["role"], item["role"]), "content": content}
    if item.get("tool_calls"):
        found["tool_calls"] = read_calls(item["tool_calls"], where)
    if thoughts := [found[name] for name in _THOUGHTS if isinstance(found.get(name), str)]:
        found = {"thinking": thoughts[0], **found, "reasoning_content": thoughts[0]}
    if found["role"] == "tool":
        found["tool_call_id"] = call_id(item.get("tool_call_id"))
    return found


def _part(part: Any, where: str) -> str:
    text = part.get("text") if isinstance(part, dict) else part
    if not isinstance(text, str):
        raise UsageError(
            f"{where} has a part that is not text",
            why="the model reads text only",
            mend="leave out images, sound and files",
        )
    return text


def read_number(
    given: Mapping[str, Any], name: str, least: float, most: float, *, is_integer: bool = False
) -> float | None:
    """Return a field of a request, or None if it is missing; raises ``UsageError`` if it is out of range."""
    value = given.get(name)
    if value is None:
        return None
    kinds = (int,) if is_integer else (int, float)
    if type(value) not in kinds or not least <= value <= most:
        kind = "whole number" if is_integer else "number"
        raise UsageError(
            f"{name} is not a {kind} from {_shown(least)} to {_shown(most)}",
            why=f"given {value!r:.40}",
            mend="leave it out for the default",
        )
    return value  # type: ignore[no-any-return] # checked above


def _shown(number: float) -> str:
    return str(number) if isinstance(number, int) else f"{number:g}"


def _flag(given: Mapping[str, Any], name: str, *, default: bool) -> bool:
    value = given.get(name, default)
    if not isinstance(value, bool):
        raise UsageError(f"{name} is neither true nor false", why=f"given {value!r:.40}")
    return value


def read_stop(value: Any) -> tuple[str, ...]:
    """Return the texts that end an answer; raises ``UsageError`` for anything else."""
    texts = [value] if isinstance(value, str) else value
    if (
        not isinstance(texts, list)
        or len(texts) > STOPS_MAX
        or not all(isinstance(text, str) and 0 < len(text) <= STOP_CHARS_MAX for text in texts)
    ):
        raise UsageError(
            "stop is neither a text nor a list of texts",
            why=f"it has at most {STOPS_MAX} texts of 1 to {STOP_CHARS_MAX} characters",
        )
    return tuple(texts)


def _schema(value: Any) -> str | None:
    """Return the JSON schema that ``response_format`` asks for."""
    match value:
        case None | {"type": "text"}:
            return None
        case {"type": "json_object", "schema": dict() as schema} if schema:  # llama.cpp's form
            return _schema({"type": "json_schema", "json_schema": {"schema": schema}})
        case {"type": "json_object"}:
            return '{"type":"object"}'
        case {"type": "json_schema", "json_schema": {"schema": dict() as schema, **more}}:
            if more.get("strict") is not True:  # llguidance ignores what it does not support
                schema = {"x-guidance": {"lenient": True}, **schema}
            try:
                return orjson.dumps(schema).decode()
            except TypeError:  # it was parsed from JSON, so only its depth or the size of a number can be wrong
                raise UsageError("the JSON schema is nested too deep, or has too large a number") from None
        case _:
            raise UsageError(
                "response_format is neither text, json_object nor json_schema",
                mend='send {"type": "json_schema", "json_schema": {"name": "...", "schema": {...}}}',
            )


def _logprobs(given: Mapping[str, Any]) -> int | None:
    """Return the number of alternatives: chat completions have a flag and a number, completions a number."""
    found = read_number(given, "top_logprobs", 0, LOGPROBS_MAX, is_integer=True)
    if "messages" not in given:
        if found:
            raise UsageError("top_logprobs is for chat completions", mend=f"send logprobs: {found}")
        if given.get("logprobs", False) is False:
            return None
        return int(read_number(given, "logprobs", 0, LOGPROBS_MAX, is_integer=True) or 0)
    if _flag(given, "logprobs", default=False):
        return int(found or 0)
    if found:
        raise UsageError("top_logprobs is given without logprobs", mend="add logprobs: true")
    return None


def schema_format(schema: Any) -> dict[str, Any]:
    """Return OpenAI's ``response_format`` for a JSON schema."""
    return {"type": "json_schema", "json_schema": {"name": "answer", "schema": schema}}
