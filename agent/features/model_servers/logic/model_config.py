"""Reads the sizes of a language model from its ``config.json``."""

from collections.abc import Mapping
from typing import Any, Final

_NESTED: Final = ("thinker_config", "text_config", "llm_config", "language_config")
_OTHER_NAMES: Final = {
    "num_hidden_layers": ("n_layer", "n_layers", "num_layers"),
    "num_attention_heads": ("n_head", "n_heads", "num_heads"),
    "num_key_value_heads": ("multi_query_group_num", "num_kv_heads"),
    "hidden_size": ("n_embd", "d_model"),
    "max_position_embeddings": ("n_positions", "max_seq_len", "seq_length"),
    "state_size": ("mamba_d_state", "ssm_state_size"),
    "mamba_num_heads": ("mamba_n_heads",),
    "mamba_head_dim": ("mamba_d_head",),
    "expand": ("mamba_expand",),
    "num_nextn_predict_layers": ("mtp_num_hidden_layers", "num_mtp_modules"),
}
NUMBER_MAX: Final = 1 << 30
"""No size of a model is near it."""


def text_config(config: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the settings of the part that reads and writes text; a model that also sees or hears nests them."""
    for name in _NESTED:
        if isinstance(nested := config.get(name), dict):
            config = {**config, **nested}
    return config


def read_number(config: Mapping[str, Any], name: str) -> int:
    """Return a size, also under the name that another architecture has for it; 0 if it is not one whole number."""
    values = (config.get(key) for key in (name, *_OTHER_NAMES.get(name, ())))
    return next((value for value in values if type(value) is int and 0 < value < NUMBER_MAX), 0)
