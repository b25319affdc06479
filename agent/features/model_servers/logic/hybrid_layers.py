"""Reads from ``config.json`` which layers of a model have a KV cache, and which have a state of fixed size instead.

Source: the configuration classes of transformers, and the shapes in vLLM's ``layers/mamba/mamba_utils.py``.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from agent.features.model_servers.logic.model_config import read_number

_RECURRENT: Final = ("linear_attention", "mamba", "hybrid")
_WITHOUT_CACHE: Final = ("linear_attention", "mamba", "conv", "mlp", "moe")
_LETTERS: Final = {"M": "mamba", "-": "mlp", "E": "moe"}
"""Of Nemotron's ``hybrid_override_pattern``."""
_CONVOLUTION_STEPS: Final = 4
"""Each channel also keeps about this many numbers for its convolution."""
_STATE_NUMBER_BYTES: Final = 4
"""The engines keep most states in float32."""


class Layers(NamedTuple):
    """How many layers have each kind of memory. Some have both."""

    cached: int
    recurrent: int


def count_layers(text: Mapping[str, Any]) -> Layers:
    """Return the layers of the settings that ``text_config`` gives."""
    kinds = text.get("layer_types") or text.get("layers_block_type")
    if isinstance(pattern := text.get("hybrid_override_pattern"), str):
        kinds = [_LETTERS.get(letter) for letter in pattern]
    if isinstance(kinds, list):
        return Layers(sum(kind not in _WITHOUT_CACHE for kind in kinds), sum(kind in _RECURRENT for kind in kinds))
    layers = read_number(text, "num_hidden_layers")
    if period := read_number(text, "full_attention_interval") or read_number(text, "attn_layer_period"):
        cached = layers // period
    elif isinstance(listed := _linear_config(text).get("full_attn_layers") or text.get("attn_layer_indices"), list):
        cached = min(layers, len(listed))
    else:  # each layer has what the other settings describe: attention, Mamba, or both as in Falcon-H1
        return Layers(layers, layers if read_number(text, "state_size") else 0)
    return Layers(cached, layers - cached)


def count_state_bytes(text: Mapping[str, Any]) -> int:
    """Return the size of one request's state in all recurrent layers; 0 for a model without any."""
    linear, width = _linear_config(text), read_number(text, "hidden_size")
    if heads := read_number(text, "linear_num_value_heads"):  # Gated DeltaNet, as in Qwen3.5
        channels, size = heads * read_number(text, "linear_value_head_dim"), read_number(text, "linear_key_head_dim")
    elif size := read_number(linear, "head_dim") or read_number(text, "linear_head_dim"):  # Kimi Delta Attention
        channels = (read_number(linear, "num_heads") or read_number(text, "linear_num_heads")) * size
    elif size := read_number(text, "state_size"):  # Mamba
        in_heads = read_number(text, "mamba_num_heads") * read_number(text, "mamba_head_dim")
        channels = in_heads or (read_number(text, "expand") or 2) * width
    else:  # plain linear attention has the heads of the other layers
        heads = read_number(text, "num_attention_heads")
        size = read_number(text, "head_dim") or (heads and width // heads)
        channels = heads * size
    return count_layers(text).recurrent * channels * (size + _CONVOLUTION_STEPS) * _STATE_NUMBER_BYTES


def _linear_config(text: Mapping[str, Any]) -> Mapping[str, Any]:
    return nested if isinstance(nested := text.get("linear_attn_config"), dict) else {}
