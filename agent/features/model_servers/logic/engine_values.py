"""Refuses the values that the API servers of vLLM and SGLang accept, and at which their cores end.

Source: vLLM 0.36.0 ``v1/worker/gpu/sample``; SGLang 1.0.2 ``srt/sampling``. ``tests/process/language`` has a test that
sends both engines extreme values.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from agent.features.language.logic.text_request import read_biases, read_number
from agent.foundation.errors import UsageError

INT32_MAX: Final = (1 << 31) - 1
WHOLE_NUMBERS: Final = {
    "seed": (-(1 << 63), (1 << 63) - 1),
    "top_k": (-1, INT32_MAX),
    "min_tokens": (0, INT32_MAX),
    "thinking_token_budget": (-1, INT32_MAX),
    "n": (1, 128),  # as at OpenAI. Each choice takes the room of a request
}
"""The ranges of the fields that end up in tensors."""
NUMBERS: Final = {"repetition_penalty": (0.01, 100.0)}
"""It divides the logits, which must stay finite."""
TOKEN_LISTS: Final = {"allowed_token_ids": 1024, "stop_token_ids": 100}
"""Their most entries. vLLM has room for 128 tokens that stop an answer, and adds the model's own."""


def check_values(request: Mapping[str, Any], vocabulary: int) -> None:
    """Raise ``UsageError`` for such a value; ``vocabulary``: the model's number of tokens, or 0 if it is unknown."""
    for name, (least, most) in WHOLE_NUMBERS.items():
        read_number(request, name, least, most, is_integer=True)
    for name, ends in NUMBERS.items():
        read_number(request, name, *ends)
    for pattern in _flatten([request.get("stop_regex", "")]):
        try:
            re.compile(pattern)
        except (re.error, TypeError, OverflowError, RecursionError) as error:
            raise UsageError("stop_regex is no regular expression", why=str(error)) from None
    for name, most in TOKEN_LISTS.items():
        if isinstance(tokens := request.get(name), list) and len(tokens) > most:
            raise UsageError(f"{name} has {len(tokens)} tokens", why=f"the limit is {most}", mend="send fewer")
    given = {name: request.get(name) for name in TOKEN_LISTS}
    given |= {name: request.get(name) for name in ("prompt", "input") if not _has_only_texts(request.get(name))}
    given["logit_bias"] = [token for token, _ in read_biases(request.get("logit_bias", {}))]
    end = vocabulary or INT32_MAX
    for name, tokens in given.items():
        for token in _flatten(tokens):
            if type(token) is not int or not 0 <= token < end:
                raise UsageError(
                    f"{name} has the token {token!r:.40}",
                    why=f"the model's tokens go from 0 to {end - 1}",
                    mend="take the IDs from this model's tokenizer",
                )


def _has_only_texts(given: Any) -> bool:
    return isinstance(given, list) and all(isinstance(text, str) for text in given)


def _flatten(tokens: Any) -> Iterator[Any]:
    """Yield the entries of a list, or of a batch of lists."""
    for entry in tokens if isinstance(tokens, list) else ():
        yield from entry if isinstance(entry, list) else (entry,)
