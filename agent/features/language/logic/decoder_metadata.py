"""Makes the notes in a converted text generator's file: its tokenizer, chat template and limits.

``agent.features.language.workers.generation.tokenizer_and_chat_template`` reads them. A push and a training job write
the same ones.
"""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from typing import Any

from agent.features.language.logic.attention_window import BEYOND_WINDOW, attention_window
from agent.features.language.logic.text_request import Sampling, read_text_request
from agent.foundation.errors import UsageError
from agent.logic.serving.onnx.graph import Unreadable


@dataclass(frozen=True, slots=True)
class TokenizerFiles:
    """What sites need of a model's tokenizer and chat templates."""

    tokenizer: Mapping[str, Any]
    """``tokenizer.json``."""
    special: Mapping[str, str]
    """Variables of chat templates, such as ``bos_token``."""
    templates: Mapping[str, str]
    """By name: ``default``, and ``tool_use`` for requests with tools."""

    @property
    def text(self) -> str:
        """The tokenizer without the truncation and padding of its training, which older sites would obey."""
        found = {**self.tokenizer, "truncation": None, "padding": None}
        return json.dumps(found, ensure_ascii=False, separators=(",", ":"))


def decoder_notes(
    graph: bytes,
    model: Mapping[str, Any],
    files: TokenizerFiles,
    original: Mapping[str, Any],
    generation: Mapping[str, Any],
    *,
    source: str,
    is_own: bool,
    warn: Callable[[str], None],
) -> dict[str, str]:
    """Return the notes.

    Args:
        graph: the converted model.
        model: that table of its ``genai_config.json``.
        files: the original's tokenizer.
        original: its ``config.json``.
        generation: its ``generation_config.json``.
        source: its name, for errors.
        is_own: whether ``agent.features.language.workers.convert.decoder_export`` has made the graph.
        warn: is told if sites take fewer tokens than the original.

    Raises:
        UsageError: the settings are wrong.
    """
    tokenizer, special = files.tokenizer, files.special
    eos = {token for config in (model, original, generation) for token in _as_list(config.get("eos_token_id"))}
    eos |= {token["id"] for token in tokenizer.get("added_tokens", ()) if token["content"] == special.get("eos_token")}
    if not eos:
        raise UsageError(
            f"{source} names no token that ends an answer", mend="write its eos_token_id into generation_config.json"
        )
    context, is_beyond_window = _context(graph, model["context_length"], original, warn, is_own=is_own)
    settings = {
        "context": context,
        "head_size": model["decoder"]["head_size"],
        "eos": sorted(eos),
        "special": special,
        "defaults": _defaults(generation),
    }
    if _adds_blank([tokenizer.get("normalizer"), tokenizer.get("pre_tokenizer")]):
        # Sites of the previous release would leave the blank out. This makes them refuse the model with this text.
        settings |= {"head_size": "the model needs a newer Atoll", "head_width": settings["head_size"]}
    return {
        "atoll.language.settings": json.dumps(settings),
        "atoll.language.tokenizer": files.text,
        "atoll.language.chat_template": files.templates.get("default", ""),
        "atoll.language.tool_use_template": files.templates.get("tool_use", ""),
        **({BEYOND_WINDOW: "yes"} if is_beyond_window else {}),
    }


def _adds_blank(step: Any) -> bool:
    """Whether a step of the tokenizer, or one of a list, puts a blank before a text, as SentencePiece does."""
    if isinstance(step, list):
        return any(map(_adds_blank, step))
    if not isinstance(step, dict):
        return False
    if step.get("type") == "Metaspace":
        return step.get("prepend_scheme") != "never" and step.get("add_prefix_space") is not False
    is_own = step.get("type") == "Prepend" or bool(step.get("add_prefix_space"))
    return is_own or _adds_blank([*step.values()])


def _context(
    graph: bytes, context: int, original: Mapping[str, Any], warn: Callable[[str], None], *, is_own: bool
) -> tuple[int, bool]:
    """Return for how many tokens the graph answers like the ``original``, and whether they exceed its windows."""
    try:
        window = attention_window(graph) or 0
    except Unreadable:  # the site's trial says why
        return context, False
    limits = {"its graph has no more positions": context}
    rope = original.get("rope_scaling") or original.get("rope_parameters") or {}
    if "long_factor" in rope:
        # Beyond this length, all tokens are rotated differently, including those that are already in the cache.
        first = original.get("original_max_position_embeddings") or rope.get("original_max_position_embeddings")
        limits = {"LongRoPE is not supported for longer texts": first or context, **limits}
    if window and b"sliding_window_cache" in graph:
        limits["its cache drops what is before its sliding window"] = window
    kind = str(original.get("model_type"))
    slides = original.get("use_sliding_window", not kind.startswith(("llama", "qwen")))
    if not is_own and not window and slides and original.get("sliding_window"):
        limits["the model builder has left out its sliding window"] = original["sliding_window"]
    why = min(limits, key=limits.__getitem__)
    if limits[why] < (trained := max(context, original.get("max_position_embeddings") or 0)):
        warn(f"sites take {limits[why]} of the model's {trained} tokens: {why}")
    return limits[why], 0 < window < limits[why]


def _defaults(generation: Mapping[str, Any]) -> dict[str, Any]:
    """Return what the model's makers recommend for requests that do not say how to choose tokens."""
    # Sites of the previous release would refuse every request because of min_p.
    names = (field.name for field in fields(Sampling) if field.name != "min_p")
    found = {name: generation[name] for name in names if generation.get(name) is not None}
    try:
        read_text_request({"prompt": ""}, found)
    except UsageError as error:
        raise UsageError(
            "generation_config.json of the model is wrong", why=str(error), mend="correct it there"
        ) from None
    return found


def _as_list(tokens: Any) -> list[int]:
    return [] if tokens is None else tokens if isinstance(tokens, list) else [tokens]
