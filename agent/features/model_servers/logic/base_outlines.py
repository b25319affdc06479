"""Describes a model for the pushes of its adapters, which cannot read its files."""

import re
from collections.abc import Iterable, Mapping
from typing import Any, Final

from agent.features.model_servers.logic.model_config import read_number, text_config
from agent.wire.catalog_documents import BASE_NAME_CHARS_MAX, MODULE_CHARS_MAX, MODULES_MAX, BaseOutline, ModuleShape

_IN_LAYER: Final = re.compile(r"(?:^|\.)(\d{1,6})\.(.+)", re.ASCII)
_PACKED: Final = ("qweight", "weight_packed")
"""What AWQ, GPTQ and compressed-tensors call a matrix that has several weights in each number."""
_FROM_GGUF: Final = {
    "attn_q": "self_attn.q_proj",
    "attn_k": "self_attn.k_proj",
    "attn_v": "self_attn.v_proj",
    "attn_output": "self_attn.o_proj",
    "ffn_gate": "mlp.gate_proj",
    "ffn_up": "mlp.up_proj",
    "ffn_down": "mlp.down_proj",
}
"""Source: llama.cpp ``gguf-py/gguf/tensor_mapping.py``."""

Matrix = tuple[str, int, int]
"""The path of a module in its model, its inputs and its outputs."""


def split_layer(path: str) -> tuple[int, str] | None:
    """Return the layer of a module, from 1, and its path there, with ``*`` for the number of an expert.

    The path to the layers is left out, because transformers renames it in some models as it loads them.
    """
    found = _IN_LAYER.search(path)
    return (int(found[1]) + 1, re.sub(r"(?<=\.)\d+(?=\.)", "*", found[2])) if found else None


def list_base_names(source: str | None, *own_names: str) -> tuple[str, ...]:
    """Return ``BaseOutline.names``, from ``PushOptions.source`` and what the model's files call it."""
    repository = re.match(r"hf:([^@]+)@", source or "")
    names = (repository[1],) if repository else own_names
    return tuple(name.encode("ascii", "ignore").decode()[:BASE_NAME_CHARS_MAX] for name in names if name)


def outline_folder(
    config: Mapping[str, Any],
    names: tuple[str, ...],
    tensors: Mapping[str, tuple[str, tuple[int, ...]]],
    *,
    generates: bool = True,
) -> BaseOutline:
    """Describe a Hugging Face model by its ``config.json``, and the type and shape of each of its tensors."""
    text = text_config(config)
    stated, depth = _list_stated_shapes(text), read_number(text, "num_hidden_layers")
    matrices = []
    for name, (dtype, shape) in tensors.items():
        path, _, part = name.rpartition(".")
        if len(shape) != 2 or part not in ("weight", *_PACKED) or (place := split_layer(path)) is None:  # noqa: PLR2004
            continue
        if path.startswith("model.layers.") and 0 < depth < place[0]:
            continue  # it predicts further tokens, and transformers does not load it
        is_plain = part == "weight" and dtype.startswith(("F", "BF", "I8")) and dtype != "F4"
        inputs, outputs = (shape[1], shape[0]) if is_plain else stated.get(place[1], (0, 0))
        matrices.append((path, inputs, outputs))
    return _outline(str(config.get("model_type", "")), names, matrices, is_complete=True, generates=generates)


def outline_gguf(
    architecture: str, names: tuple[str, ...], shapes: Mapping[str, tuple[int, ...]], *, generates: bool = True
) -> BaseOutline:
    """Describe a GGUF model by the shapes of its tensors, in the order of ggml."""
    matrices, is_complete = [], True
    for name, shape in shapes.items():
        place = split_layer(name.removesuffix(".weight"))
        if place is None or len(shape) == 1:
            continue
        if module := _FROM_GGUF.get(place[1]):
            matrices.append((f"{place[0] - 1}.{module}", shape[0], shape[1]))
        else:
            is_complete = False
    return _outline(architecture, names, matrices, is_complete=is_complete, generates=generates)


def group_modules(matrices: Iterable[Matrix]) -> list[ModuleShape]:
    """Return one entry for all layers that have the same module in the same shape."""
    depths: dict[Matrix, int] = {}
    for path, inputs, outputs in matrices:
        if (place := split_layer(path)) is not None:
            key = place[1], inputs, outputs
            depths[key] = max(place[0], depths.get(key, 0))
    return [ModuleShape(*key, layers) for key, layers in sorted(depths.items())]


def _outline(
    architecture: str, names: tuple[str, ...], matrices: Iterable[Matrix], *, is_complete: bool, generates: bool
) -> BaseOutline:
    modules = group_modules(matrices)
    kept = [shape for shape in modules if len(shape.module.encode()) <= MODULE_CHARS_MAX]
    if len(kept) > MODULES_MAX:  # a part of a module's shapes would make the others look wrong
        kept = []
    architecture = architecture.encode("ascii", "ignore").decode()[:MODULE_CHARS_MAX]
    return BaseOutline(architecture, names, tuple(kept), is_complete and kept == modules, generates)


def _list_stated_shapes(text: Mapping[str, Any]) -> dict[str, tuple[int, int]]:
    """Return the inputs and outputs of those modules for which the settings of all architectures mean the same."""
    width, heads = read_number(text, "hidden_size"), read_number(text, "num_attention_heads")
    if not (width and heads) or any(name in text for name in ("kv_lora_rank", "global_head_dim", "block_configs")):
        return {}
    head = read_number(text, "head_dim") or width // heads
    cached = (read_number(text, "num_key_value_heads") or heads) * head
    shapes = {"self_attn.k_proj": (width, cached), "self_attn.v_proj": (width, cached)}
    shapes["self_attn.o_proj"] = heads * head, width
    if inner := read_number(text, "intermediate_size"):
        shapes["mlp.down_proj"] = inner, width
    return shapes
