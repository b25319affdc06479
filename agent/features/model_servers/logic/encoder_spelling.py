"""Spells a request for an encoder as vLLM and SGLang read it. Neither knows a model's prefixes or ``truncate``."""

from collections.abc import Mapping
from typing import Any

from agent.features.language.logic.encoder_request import (
    PROMPT_KEYS,
    TRUNCATION_KEYS,
    choose_prompt,
    read_prompt_name,
    read_truncation,
)
from agent.foundation.errors import UsageError


def spell_truncation(request: dict[str, Any], context_tokens: int) -> None:
    """Replace each way to ask for shorter texts by vLLM's."""
    given = {name: value for name in TRUNCATION_KEYS if (value := request.pop(name, None)) is not None}
    if (truncation := read_truncation(given)) is not None:
        request["truncate_prompt_tokens"] = truncation.tokens_max if truncation.tokens_max < context_tokens else -1
        request["truncation_side"] = "left" if truncation.is_left else "right"


def add_prefix(request: dict[str, Any], settings: Mapping[str, Any], *, is_pooled: bool) -> None:
    """Put the prefix that a request for embeddings chooses, or the model's default, before each of its texts.

    ``settings``: the model's ``config_sentence_transformers.json``. ``is_pooled``: whether its vectors cover a prefix.
    """
    chosen = read_prompt_name({name: value for name in PROMPT_KEYS if (value := request.pop(name, None)) is not None})
    name = chosen or settings.get("default_prompt_name")
    prefix = choose_prompt({"query": "", "document": ""} | (settings.get("prompts") or {}), name) if name else ""
    if not prefix:
        return
    given = request.get("input")
    texts = given if isinstance(given, list) else [given]
    prefixed = [prefix + text for text in texts if isinstance(text, str)]
    if len(prefixed) < len(texts):
        if chosen:
            raise UsageError("a list of tokens cannot get a prefix", mend="send texts, or leave out input_type")
        return
    if not is_pooled or request.get("truncation_side") == "left":
        raise UsageError(
            f"input_type {name!r:.40} is not supported here",
            why="the engine would cut the prefix off" if is_pooled else "the engine would pool the prefix's tokens too",
            mend="cut the texts' ends" if is_pooled else "push the model without --engine, which converts it",
        )
    request["input"] = prefixed
