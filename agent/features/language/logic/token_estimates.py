"""Estimates tokens from the bytes of a text, for answers whose server has not reported them."""

from collections.abc import Iterator
from math import ceil
from typing import Any, Final

import orjson

TOKEN_BYTES: Final = 4
"""Typical for English."""
TOKEN_BYTES_MAX: Final = 16
"""Servers stream token by token, so a piece up to this length counts as one."""
TURN_TOKENS: Final = 4
"""What a chat template typically adds to each message."""
PICTURE_TOKENS: Final = 512
"""Models take from about 250 to several thousand for a picture."""
PICTURE_TYPES: Final = ("image_url", "input_image", "image")
PROMPT_KEYS: Final = ("system", "instructions", "messages", "prompt", "suffix", "input", "query", "documents")
TEXT_KEYS: Final = frozenset(
    {"content", "text", "refusal", "reasoning_content", "reasoning", "thinking", "output"}
    | {"tool_calls", "function", "name", "arguments", "partial_json"}
)
"""The keys below which messages and answers have text. Sounds and files have others, and do not count."""
TOKEN_LIMITS: Final = ("max_completion_tokens", "max_tokens", "max_output_tokens")


def read_tokens_max(request: dict[str, Any]) -> int:
    """Return the most tokens that a request allows for each of its answers; 0 if it sets no limit."""
    return max([0, *(limit for name in TOKEN_LIMITS if isinstance(limit := request.get(name), int))])


def estimate_prompt(request: dict[str, Any]) -> int:
    """Return about how many tokens the model reads for a request."""
    size = sum(_measure_texts([request.get(key) for key in PROMPT_KEYS]))
    if tools := request.get("tools"):
        size += len(orjson.dumps(tools))
    messages = request.get("messages")
    turns = len(messages) if isinstance(messages, list) else 0
    return ceil(size / TOKEN_BYTES) + TURN_TOKENS * turns


def estimate_piece(piece: Any) -> int:
    """Return about how many tokens an answer has, or one piece of a stream."""
    size = sum(_measure_texts(piece)) if piece else 0
    if size <= TOKEN_BYTES_MAX:
        return min(size, 1)
    return ceil(size / TOKEN_BYTES)


def _measure_texts(content: Any) -> Iterator[int]:
    """Yield the bytes of each text in a JSON value, and their equivalent for each picture."""
    waiting = [content]
    while waiting:
        value = waiting.pop()
        if isinstance(value, str):
            yield len(value.encode(errors="replace"))
        elif isinstance(value, dict) and value.get("type") in PICTURE_TYPES:
            yield PICTURE_TOKENS * TOKEN_BYTES
        elif isinstance(value, dict):
            waiting += [value[key] for key in TEXT_KEYS.intersection(value)]
        elif isinstance(value, list):
            waiting += value
        elif isinstance(value, int):  # the id of a token
            yield TOKEN_BYTES
