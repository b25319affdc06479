"""Reads from a request to a language model what routing needs: its length in tokens, and where its prompt begins.

The tokenizer is with the model, perhaps at another site, so lengths are estimated from bytes.
"""

import re
from collections.abc import Mapping
from dataclasses import field
from typing import Any, Final, NamedTuple

import orjson

from agent.foundation.errors import UsageError
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.serving.json_size_limits import check_json_size
from agent.logic.serving.token_cost import ANSWER_TOKENS, PROMPT_TOKENS, TokenTimes

TOKEN_BYTES: Final = 4
"""Typical bytes of a token, for English text."""
NUMBER_MAX: Final = 1 << 31
"""Larger numbers are mistakes."""
ELEMENT_BYTES: Final = 4
"""The length before each text of a binary tensor."""
_FILE: Final = re.compile(rb"(?<![A-Za-z0-9+/=])[A-Za-z0-9+/=]{1024,}+")
"""An image or a sound in base64, which takes far fewer tokens than bytes.

Without the look behind, a long word would be read again from each of its letters.
"""
_FILE_MARKS: Final = (b";base64,", b'"input_audio"')
_PROMPTS: Final = ("tools", "messages", "prompt", "input", "query", "documents")
"""What a model reads, in this order."""
_ANSWER_LIMITS: Final = ("max_completion_tokens", "max_tokens", "n_predict")


class TextLength(Struct):
    """A request to a language model, in tokens."""

    prompt: int = PROMPT_TOKENS
    answer: int = ANSWER_TOKENS
    """Likely length of the answer."""
    known: Mapping[SiteId, int] = field(default_factory=dict)
    """Tokens at the beginning of the prompt that a site has read before, so that it need not read them again."""
    load_us: int = 0
    """For an adapter: the time to load it, at any site that is not among ``loaded``."""
    loaded: frozenset[SiteId] = frozenset()

    def run_us(self, times: TokenTimes, site: SiteId) -> int:
        """Return the run time that is expected at a site."""
        load_us = 0 if site in self.loaded else self.load_us
        return load_us + times.run_us(max(self.prompt - self.known.get(site, 0), 1), self.answer)

    def list_familiar(self) -> list[SiteId]:
        """Return the sites at which the request would be quicker than others like it."""
        return list(dict.fromkeys((*self.known, *sorted(self.loaded))))

    def is_known_to(self, site: SiteId) -> bool:
        """Whether a site has read at least half of the prompt before."""
        return 2 * self.known.get(site, 0) >= self.prompt


class TextOutline(Struct):
    """The parts of a request that concern routing."""

    prompt: bytes
    """What the model reads: equal in the beginning if the conversation is the same."""
    answer_max: int | None
    """Most tokens of the answer; None: no limit is given."""
    answers: int = 1
    """Number of answers that the client wants."""
    is_generated: bool = True
    """Whether the model writes a text, and keeps what it has read for the next one."""
    task: str = ""
    is_stream: bool = False


def outline(body: bytes, header_bytes: int | None) -> TextOutline:
    """Read the request in an inference request; one that is not valid has no limit, and the worker says what is wrong.

    Args:
        body: with one tensor, a JSON text, as the workers of language models take it.
        header_bytes: length of the JSON part; None if it is all JSON.
    """
    try:
        if header_bytes is None:
            check_json_size(body)
            text = orjson.loads(body)["inputs"][0]["data"][0].encode()
        else:
            text = body[header_bytes + ELEMENT_BYTES :]
        check_json_size(text)
        content = orjson.loads(text)
        prompt = orjson.dumps([content.get(name) for name in _PROMPTS])
        if any(mark in prompt for mark in _FILE_MARKS):
            prompt = _FILE.sub(lambda file: b"%d" % len(file[0]), prompt)
    except (UsageError, ValueError, LookupError, TypeError, AttributeError):
        return TextOutline(bytes(body), None)
    is_stream = bool(content.get("stream"))
    if isinstance(content.get("task"), str):  # such as an embedding
        return TextOutline(prompt, 1, is_generated=False, task=content["task"], is_stream=is_stream)
    return TextOutline(prompt, _read_answer_max(content), _count_answers(content), is_stream=is_stream)


def _read_answer_max(content: dict[str, Any]) -> int | None:
    """Servers differ in which of these fields they obey, so the largest counts. llama-server takes -1 for no limit."""
    limits = [content[name] for name in _ANSWER_LIMITS if content.get(name) is not None]
    return int(max(limits)) if limits and all(map(_is_number, limits)) else None


def _count_answers(content: dict[str, Any]) -> int:
    """Each prompt of a list gets ``n`` answers, which llama-server also calls ``n_cmpl``."""
    answers = max((int(content[name]) for name in ("n", "n_cmpl") if _is_number(content.get(name))), default=1)
    prompts = content.get("prompt")
    is_list = isinstance(prompts, list) and prompts and not isinstance(prompts[0], int)
    return answers * len(content["prompt"]) if is_list else answers


def _is_number(value: Any) -> bool:
    return type(value) in (int, float) and 1 <= value < NUMBER_MAX  # llama-server takes 4.0 for 4


class PromptPrefix(NamedTuple):
    """The first bytes of a prompt."""

    size: int
    digest: bytes
