"""What a text generator computes, apart from its weights, as transformers reads it from ``config.json``.

Source: transformers ``configuration_NAME.py`` and ``modeling_NAME.py`` of each model type, and
``modeling_rope_utils.py``; Peng et al. 2023, "YaRN".
"""

from collections.abc import Mapping
from dataclasses import dataclass
from math import ceil, floor, log, pi, sqrt
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from agent.features.language.logic.decoder_architectures import ARCHITECTURES

Array = npt.NDArray[Any]

_COMMON: Final = {
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "hidden_size": 4096,
    "rms_norm_eps": 1e-6,
    "hidden_act": "silu",
    "rope_theta": 10_000.0,
}
_MISTRAL: Final = {"max_position_embeddings": 131_072, "sliding_window": 4096}
_QWEN: Final = {"max_position_embeddings": 32_768, "sliding_window": 4096, "max_window_layers": 28}
_GEMMA: Final = {
    "num_hidden_layers": 26,
    "num_attention_heads": 8,
    "hidden_size": 2304,
    "head_dim": 256,
    "sliding_window": 4096,
    "hidden_activation": "gelu_pytorch_tanh",
    "query_pre_attn_scalar": 256,
    "tie_word_embeddings": True,
}
_DEFAULTS: Final[Mapping[str, Mapping[str, Any]]] = {
    "llama": {"max_position_embeddings": 2048},
    "mistral": _MISTRAL,
    "ministral": _MISTRAL,
    "qwen2": _QWEN,
    "qwen3": {**_QWEN, "head_dim": 128},
    "phi3": {"max_position_embeddings": 4096, "original_max_position_embeddings": 4096, "rms_norm_eps": 1e-5},
    "gemma2": {
        **_GEMMA,
        "max_position_embeddings": 8192,
        "attn_logit_softcapping": 50.0,
        "final_logit_softcapping": 30.0,
    },
    "gemma3_text": {
        **_GEMMA,
        "max_position_embeddings": 131_072,
        "sliding_window_pattern": 6,
        "rope_theta": 1e6,
        "rope_local_base_freq": 10_000.0,
    },
}
"""Values of the settings that ``config.json`` leaves out, by model type."""
_ACTIVATIONS: Final = {
    "silu": "silu",
    "swish": "silu",
    "gelu": "gelu",
    "gelu_new": "gelu_tanh",
    "gelu_pytorch_tanh": "gelu_tanh",
    "relu": "relu",
}
_FULL, _SLIDING = "full_attention", "sliding_attention"


class NotSupported(Exception):
    """The model cannot be converted; the text says why."""


class OtherArchitecture(NotSupported):
    """Nothing is wrong with the model, and onnxruntime-genai's model builder may know it."""


@dataclass(frozen=True, slots=True)
class Rotation:
    """How queries and keys get their positions."""

    frequencies: tuple[float, ...]
    """Radians per token by which each pair of numbers is rotated; further numbers of a head are not."""
    factor: float = 1.0
    """Multiplies what is rotated."""


@dataclass(frozen=True, slots=True)
class Attention:
    """What differs between layers."""

    rotation: Rotation
    window: int = -1
    """Tokens that each token sees, itself included; -1: all before it."""


@dataclass(frozen=True, slots=True)
class DecoderShape:
    """Everything but the weights."""

    layers: tuple[Attention, ...]
    heads: int
    head_size: int
    context: int
    epsilon: float
    query_factor: float
    activation: str = "silu"
    """Of the gate: a value of ``_ACTIVATIONS``."""
    biased: tuple[str, ...] = ()
    """Projections that have a bias, such as ``q_proj``."""
    is_tied: bool = False
    """Whether the embeddings compute the scores if the model has no head of its own."""
    is_interleaved: bool = False
    """Whether neighbours are rotated together, instead of the first half with the second."""
    is_fused: bool = False
    """Whether queries, keys and values are stored as one matrix, and so are ``gate_proj`` and ``up_proj``."""
    has_head_norms: bool = False
    """Whether each head's query and key are normalized."""
    is_gemma: bool = False
    """Whether embeddings are scaled up, branches are normalized at both ends, and norms store their weights less 1."""
    attention_cap: float = 0.0
    score_cap: float = 0.0
    """Bounds that the scores of attention and of tokens approach as tanh does; 0: none."""


def read_shape(given: Mapping[str, Any]) -> DecoderShape:
    """Return the shape that a ``config.json`` describes.

    Raises:
        NotSupported: the model has another form.
    """
    architecture = (given.get("architectures") or [""])[0]
    kind = given.get("model_type") or ARCHITECTURES.get(architecture, "")
    if architecture not in ARCHITECTURES or kind not in _DEFAULTS:
        raise OtherArchitecture(f"its architecture is {architecture}, of the type {kind}")
    if given.get("quantization_config"):
        raise OtherArchitecture("it has quantization_config")
    if given.get("use_bidirectional_attention") or given.get("is_causal") is False:
        raise NotSupported("its attention also looks ahead, so it does not generate text")
    config = {**_COMMON, **_DEFAULTS[kind], **given}
    is_gemma = kind.startswith("gemma")
    activation = config["hidden_activation" if is_gemma else "hidden_act"]
    if activation not in _ACTIVATIONS:
        raise OtherArchitecture(f"its activation is {activation}")
    heads, context = config["num_attention_heads"], config["max_position_embeddings"]
    head_size = config.get("head_dim") or config["hidden_size"] // heads
    layers = []
    for layer_type in _layer_types(kind, config):
        rope = _rope(kind, config, layer_type)
        if rope["rope_type"] == "longrope":
            # Beyond this length, all tokens are rotated differently, including those that are already in the cache.
            context = min(context, rope["original_max_position_embeddings"])
        size = int(head_size * rope["partial_rotary_factor"]) if kind == "phi3" else head_size
        window = config["sliding_window"] if layer_type == _SLIDING else -1
        layers.append(Attention(rotation(size, rope, config["max_position_embeddings"]), window))
    return DecoderShape(
        tuple(layers),
        heads,
        head_size,
        context,
        config["rms_norm_eps"],
        (config["query_pre_attn_scalar"] if is_gemma else head_size) ** -0.5,
        _ACTIVATIONS[activation],
        _biased(kind, config),
        is_tied=bool(config.get("tie_word_embeddings")),
        is_fused=kind == "phi3",
        has_head_norms=kind in ("qwen3", "gemma3_text"),
        is_gemma=is_gemma,
        attention_cap=(kind == "gemma2" and config["attn_logit_softcapping"]) or 0.0,
        score_cap=(is_gemma and config.get("final_logit_softcapping")) or 0.0,
    )


def _biased(kind: str, config: Mapping[str, Any]) -> tuple[str, ...]:
    names = ["q", "k", "v"] if kind == "qwen2" else []
    if config.get("attention_bias") and kind in ("llama", "qwen3", "gemma2", "gemma3_text"):
        names += ["q", "k", "v", "o"]
    if config.get("mlp_bias") and kind == "llama":
        names += ["gate", "up", "down"]
    return tuple(f"{name}_proj" for name in names)


def _layer_types(kind: str, config: Mapping[str, Any]) -> list[str]:
    """Return for each layer whether its attention has a window."""
    numbers = range(config["num_hidden_layers"])
    is_off = kind == "llama" or (kind.startswith("qwen") and not config.get("use_sliding_window"))
    if is_off or not config.get("sliding_window"):
        if kind.startswith("gemma"):
            raise NotSupported("its config.json has no sliding_window")
        return [_FULL for _ in numbers]
    if kind != "phi3" and (named := config.get("layer_types")):
        if len(named) != len(numbers) or {*named} - {_FULL, _SLIDING}:
            raise NotSupported(f"its layer_types are not {len(numbers)} of {_FULL} and {_SLIDING}")
        return list(named)
    if kind.startswith("gemma"):
        period = 2 if kind == "gemma2" else config["sliding_window_pattern"]
        return [_SLIDING if (number + 1) % period else _FULL for number in numbers]
    first = config["max_window_layers"] if kind.startswith("qwen") else 0
    return [_SLIDING if number >= first else _FULL for number in numbers]


def _rope(kind: str, config: Mapping[str, Any], layer_type: str) -> dict[str, Any]:
    """Return a layer's ``rope_parameters``, which older files spread over several settings."""
    older, given = config.get("rope_scaling") or {}, config.get("rope_parameters") or {}
    theta = config["rope_theta"]
    if kind != "gemma3_text":
        given = older or given
    elif layer_type == _FULL:
        given = {"rope_type": "default", **(given.get(_FULL) or {}), **older}
    else:
        given, theta = given.get(_SLIDING) or {}, config["rope_local_base_freq"]
    rope = {
        "rope_theta": theta,
        "rope_type": given.get("type", "default"),
        "partial_rotary_factor": config.get("partial_rotary_factor") or 1.0,
        "original_max_position_embeddings": config["max_position_embeddings"],
        **given,
    }
    if original := config.get("original_max_position_embeddings"):
        rope["original_max_position_embeddings"] = original
    if kind == "phi3" and rope["rope_type"] in ("su", "yarn"):
        rope["rope_type"] = "longrope"
    return rope


def rotation(size: int, rope: Mapping[str, Any], context: int) -> Rotation:
    """Return how ``size`` numbers of a head are rotated; ``rope``: transformers' ``rope_parameters``.

    Raises:
        OtherArchitecture: the kind of scaling is unknown.
    """
    plain = rope["rope_theta"] ** -(np.arange(0, size, 2) / size)
    original = rope.get("original_max_position_embeddings", context)
    stretch, factor = rope.get("factor") or context / original, 1.0
    match rope["rope_type"]:
        case "default" | "dynamic":  # the second differs only beyond the context
            return Rotation(tuple(plain))
        case "linear":
            return Rotation(tuple(plain / rope["factor"]))
        case "llama3":
            low, high = rope["low_freq_factor"], rope["high_freq_factor"]
            kept = np.clip((original * plain / (2 * pi) - low) / (high - low), 0, 1)
            return Rotation(tuple(plain * (kept + (1 - kept) / stretch)))
        case "yarn":
            kept = _kept_by_yarn(size, rope, original)
            found = plain * (kept + (1 - kept) / stretch)
            growth = 0.1 * log(max(stretch, 1))
            own, of_all = rope.get("mscale"), rope.get("mscale_all_dim")
            factor = (1 + growth * own) / (1 + growth * of_all) if own and of_all else 1 + growth
        case "longrope":
            found = plain / np.array(rope["short_factor"])
            factor = sqrt(1 + log(max(stretch, 1)) / log(original))
        case other:
            raise OtherArchitecture(f"its positions are scaled by {other!r}")
    return Rotation(tuple(found), rope.get("attention_factor") or factor)


def _kept_by_yarn(size: int, rope: Mapping[str, Any], original: int) -> Array:
    """Return the share of each frequency that is not slowed down.

    Frequencies that turn often within the original context are kept entirely.
    """
    first, last = (
        size * log(original / (2 * pi * turns)) / (2 * log(rope["rope_theta"]))
        for turns in (rope.get("beta_fast") or 32, rope.get("beta_slow") or 1)
    )
    if rope.get("truncate", True):
        first, last = floor(first), ceil(last)
    first, last = max(first, 0), min(last, size - 1)
    slowed: Array = np.clip((np.arange(size // 2) - first) / (last - first or 0.001), 0, 1)
    return 1 - slowed
