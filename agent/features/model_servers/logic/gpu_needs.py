"""Computes what a Hugging Face model needs of a site's GPUs."""

import re
from collections.abc import Mapping
from dataclasses import replace
from math import prod
from typing import Any, Final

from agent.features.model_servers.logic.base_outlines import split_layer
from agent.features.model_servers.logic.engine_options import (
    CONTEXT,
    DRAFT_TOKENS,
    GPU_COUNT,
    GPU_SHARE,
    REQUESTS,
    SPECULATION,
    find_option,
)
from agent.features.model_servers.logic.hybrid_layers import count_layers, count_state_bytes
from agent.features.model_servers.logic.model_config import read_number, text_config
from agent.foundation.errors import UsageError
from agent.logic.serving.engine_memory import RESERVED_STATES
from agent.wire.catalog_documents import GpuNeeds
from agent.wire.engines import SGLANG, TRANSFORMERS_SERVE, VLLM

DEFAULT_CONTEXT: Final = 8192
"""Tokens of the request that must fit if the publisher names no length."""
COUNTS: Final = (1, 2, 4, 8)
COUNT_MAX: Final = 64
"""As ``GpuNeeds.counts``."""
_WIDE: Final = ("float32", "float")
_STATES_PER_REQUEST: Final = {VLLM.name: 2, SGLANG.name: 5}
"""Beside a request's own state, the engines keep copies for their prefix caches, and one for each drafted token."""
_DEFAULT_DRAFT_TOKENS: Final = 12
"""The most that SGLang chooses by itself."""
_BYTES_MAX: Final = 1 << 60
_MATRIX: Final = re.compile(r".*\.(?:weight|qweight|weight_packed)|.*\.experts\.\w+_proj(?:_blocks)?")
"""The second form has the matrices of all experts of a layer in one tensor."""
_WITHOUT_ADAPTERS: Final = re.compile(r"vision|visual|audio|conv")
_PER_ELEMENT: Final = {"I32": 8, "U8": 2}
"""Weights in one element of a quantized matrix. With more than 4 bits each they are fewer, so it errs upwards."""


def compute_gpu_needs(
    engine: str, options: Mapping[str, str], config: Mapping[str, Any], weights_bytes: int, *, is_float32: bool
) -> GpuNeeds:
    """Return the needs of a model with checked options; ``is_float32``: whether its files have such weights.

    Raises:
        UsageError: the model cannot be divided among as many GPUs as the options ask for.
    """
    text = text_config(config)
    dtype = options.get("dtype", "auto")
    # Left to themselves, vLLM and SGLang round float32 to 16 bits, and transformers does not.
    runs_wide = dtype in _WIDE or (dtype == "auto" and is_float32 and engine == TRANSFORMERS_SERVE.name)
    number_bytes = 4 if runs_wide else 2
    if "quantization_config" not in text:
        weights_bytes = weights_bytes * number_bytes // (4 if is_float32 else 2)
    own_context = read_number(text, "max_position_embeddings") or DEFAULT_CONTEXT
    tokens = int(find_option(options, CONTEXT) or min(own_context, DEFAULT_CONTEXT))
    drafted = (
        int(find_option(options, DRAFT_TOKENS) or _DEFAULT_DRAFT_TOKENS) if find_option(options, SPECULATION) else 0
    )
    request_bytes = count_state_bytes(text) * (_STATES_PER_REQUEST.get(engine, 0) + drafted)
    requests = int(find_option(options, REQUESTS) or 0)
    states_bytes = min(requests or RESERVED_STATES, RESERVED_STATES) * request_bytes
    return GpuNeeds(
        min(weights_bytes + tokens * count_cached_numbers(text) * number_bytes + states_bytes, _BYTES_MAX),
        _list_counts(engine, options, text),
        float(find_option(options, GPU_SHARE) or 0),
        request_bytes=min(request_bytes, _BYTES_MAX),
        requests=requests,
    )


def add_adapter_needs(
    needs: GpuNeeds,
    options: Mapping[str, str],
    config: Mapping[str, Any],
    tensors: Mapping[str, tuple[str, tuple[int, ...]]],
) -> GpuNeeds:
    """Add the room for one adapter of rank 1; ``tensors`` has the type and shape of each.

    The engines reserve a vector for the inputs and one for the outputs of each matrix in the layers, also of each
    expert. Every GPU has a copy of the one with the model's width, and they divide the other.

    Source: vLLM ``lora/layers``, without ``--fully-sharded-loras``.
    """
    width = read_number(text_config(config), "hidden_size")
    copied = divided = 0
    for name, (dtype, shape) in tensors.items():
        is_matrix = len(shape) > 1 and all(shape) and _MATRIX.fullmatch(name)
        if not is_matrix or split_layer(name) is None or _WITHOUT_ADAPTERS.search(name):
            continue
        experts, sides = (shape[0], shape[1:]) if len(shape) > 2 else (1, shape)  # noqa: PLR2004 - a matrix
        weights = prod(sides) * _PER_ELEMENT.get(dtype, 1)
        side = width if width and (width in sides or dtype in _PER_ELEMENT) else sides[-1]
        copied += experts * side
        divided += experts * (weights // side)
    number_bytes = 4 if options.get("dtype") in _WIDE else 2
    return replace(needs, adapter_bytes=divided * number_bytes, adapter_bytes_each=copied * number_bytes)


def count_cached_numbers(text: Mapping[str, Any]) -> int:
    """Return the numbers that a token takes in the KV cache at most; 0 if the settings do not tell."""
    layers = count_layers(text).cached
    if latent := read_number(text, "kv_lora_rank"):  # multi-head latent attention, as in DeepSeek-V3
        return layers * (latent + read_number(text, "qk_rope_head_dim"))
    heads = read_number(text, "num_attention_heads")
    head = read_number(text, "head_dim") or (heads and read_number(text, "hidden_size") // heads)
    is_shared = text.get("multi_query") is True and not text.get("new_decoder_architecture")
    cached_heads = 1 if is_shared else read_number(text, "num_key_value_heads") or heads
    return layers * 2 * cached_heads * head


def _list_counts(engine: str, options: Mapping[str, str], text: Mapping[str, Any]) -> tuple[int, ...]:
    heads = read_number(text, "num_attention_heads")
    cached_heads = read_number(text, "num_key_value_heads") or heads

    def divides(count: int) -> bool:
        """The heads of the cache are divided too, or else each is copied to the same number of GPUs."""
        return heads % count == 0 and (cached_heads % count == 0 or count % cached_heads == 0)

    if given := int(find_option(options, GPU_COUNT) or 0):
        if given > COUNT_MAX or not divides(given):
            possible = ", ".join(str(count) for count in range(1, COUNT_MAX + 1) if divides(count))
            raise UsageError(
                f"the model cannot be divided among {given} GPUs",
                why=f"it has {heads} attention heads, and {cached_heads} for keys and values",
                mend=f"choose one of {possible}, or leave the number to the sites",
            )
        return (given,)
    if engine == TRANSFORMERS_SERVE.name or not heads:
        return (1,)
    return tuple(filter(divides, COUNTS))
