"""Reads the weights of a text generator: from a folder as transformers does, or from a GGUF file as llama.cpp does.

Matrices are decoded one at a time.

Source: transformers ``modeling_utils.py``; ggml ``docs/gguf.md``; llama.cpp ``src/llama-model.cpp`` and
``src/models/llama.cpp``.
"""

import json
import mmap
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np

from agent.drivers.model_files.safetensors_files import weight_files
from agent.features.language.workers.convert.decoder_shape import (
    Array,
    Attention,
    DecoderShape,
    NotSupported,
    read_shape,
    rotation,
)

EMBEDDINGS, HEAD = "model.embed_tokens.weight", "lm_head.weight"
GGUF_ARCHITECTURES: Final = ("llama", "qwen2", "qwen3")
_TYPES: Final = {"F64": np.float64, "F32": np.float32, "F16": np.float16, "BF16": np.uint16}
_GGUF_NAMES: Final = {
    "token_embd": "model.embed_tokens",
    "output_norm": "model.norm",
    "output": "lm_head",
    "attn_norm": "input_layernorm",
    "ffn_norm": "post_attention_layernorm",
    "attn_output": "self_attn.o_proj",
    **{f"attn_{part}": f"self_attn.{part}_proj" for part in "qkv"},
    **{f"attn_{part}_norm": f"self_attn.{part}_norm" for part in "qk"},
    **{f"ffn_{part}": f"mlp.{part}_proj" for part in ("gate", "up", "down")},
}
_GGUF_SETTINGS: Final = frozenset(
    {
        "attention.head_count",
        "attention.head_count_kv",
        "attention.key_length",
        "attention.value_length",
        "attention.layer_norm_rms_epsilon",
        "attention.layer_norm_epsilon",
        "attention.causal",
        "attention.sliding_window",  # llama.cpp has no windows for these architectures
        "rope.freq_base",
        "rope.dimension_count",
        "rope.scale_linear",
        "rope.scaling.type",
        "rope.scaling.factor",
        "rope.scaling.original_context_length",
        "rope.scaling.finetuned",
    }
)
"""The known settings of attention and positions; any other one may change the answers."""

Tensors = Mapping[str, Callable[[], Array]]
"""By Hugging Face's name for Llama, a function that returns the tensor as float32."""


@dataclass(frozen=True, slots=True)
class DecoderWeights:
    """A model to convert."""

    shape: DecoderShape
    tensors: Tensors
    """The graph must use all of them."""


def read_folder(path: Path) -> DecoderWeights:
    """Open a folder with ``config.json`` and ``*.safetensors``.

    Raises:
        NotSupported: the model has another form.
    """
    shape = read_shape(json.loads((path / "config.json").read_text("utf-8")))
    tensors = folder_tensors(path)
    # A model that was saved without its head has no prefix.
    tensors = {re.sub(r"^(?=(embed_tokens|layers|norm)\.)", "model.", name): read for name, read in tensors.items()}
    if shape.is_tied and HEAD in tensors:
        # Fine-tuning often leaves the setting although it has trained a head. Then transformers does not tie either.
        tensors.setdefault(EMBEDDINGS, tensors[HEAD])
        if np.array_equal(tensors[HEAD](), tensors[EMBEDDINGS]()):
            del tensors[HEAD]
    if not any(name.endswith("_proj.bias") for name in tensors):
        shape = replace(shape, biased=())  # transformers takes them as zeros
    used = {name: read for name, read in tensors.items() if not _is_spare(name, len(shape.layers))}
    return DecoderWeights(shape, used)


def folder_tensors(path: Path) -> dict[str, Callable[[], Array]]:
    """Return the tensors of all files, by their own names.

    Raises:
        NotSupported: two files hold the same one.
    """
    tensors: dict[str, Callable[[], Array]] = {}
    for name in weight_files(path):
        with name.open("rb") as file:
            found = safetensors(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
        if twice := tensors.keys() & found.keys():
            raise NotSupported(f"{name.name} and another file both hold {min(twice)}")
        tensors |= found
    return tensors


def _is_spare(name: str, layers: int) -> bool:
    """Whether a tensor cannot have a part in the scores: a table of older files, or a head or layer for training."""
    if found := re.match(r"model\.layers\.(\d+)\.", name):
        return int(found[1]) >= layers or name.endswith(".inv_freq")
    return not name.startswith(("model.embed_tokens.", "model.norm.", "lm_head."))


def safetensors(content: bytes | mmap.mmap) -> Tensors:
    """Return the tensors of a safetensors file."""
    begin = 8 + int.from_bytes(content[:8], "little")
    header = json.loads(content[8:begin])
    header.pop("__metadata__", None)

    def read(described: Mapping[str, Any]) -> Array:
        kind, (first, last) = described["dtype"], described["data_offsets"]
        if kind not in _TYPES:
            raise NotSupported(f"its weights are {kind}")
        count = (last - first) // np.dtype(_TYPES[kind]).itemsize
        found: Array = np.frombuffer(content, _TYPES[kind], count, begin + first)
        if kind == "BF16":  # the upper half of a float32
            found = (found.astype(np.uint32) << 16).view(np.float32)
        return found.astype(np.float32, copy=False).reshape(described["shape"])

    return {name: partial(read, described) for name, described in header.items()}


def read_gguf(reader: Any) -> DecoderWeights:
    """Return the model in an open GGUF file; ``reader``: a ``gguf.GGUFReader``.

    Raises:
        NotSupported: the model has another form.
    """
    from gguf import dequantize  # noqa: PLC0415 - only here needed, and optional

    kind = field(reader, "general.architecture")
    _check_gguf(reader, kind)

    def read(one: Any) -> Array:
        found: Array = dequantize(one.data, one.tensor_type)
        return found.astype(np.float32, copy=False)

    def setting(name: str, default: Any = None) -> Any:
        found = field(reader, f"{kind}.{name}", default)
        if found is None or isinstance(found, list):
            raise NotSupported(f"it has no single value for {kind}.{name}")
        return found

    tensors = {_usual_name(tensor.name): partial(read, tensor) for tensor in reader.tensors}
    heads, context = setting("attention.head_count"), setting("context_length")
    head_size = setting("attention.key_length", setting("embedding_length") // heads)
    if {setting("rope.dimension_count", head_size), setting("attention.value_length", head_size)} != {head_size}:
        raise NotSupported("its keys, values and positions differ in size")
    scaling = setting("rope.scaling.type", "linear")
    if scaling not in ("none", "linear", "yarn"):
        raise NotSupported(f"its positions are scaled by {scaling!r}")
    rope = {
        "rope_type": "default" if scaling == "none" else scaling,
        "rope_theta": setting("rope.freq_base", 10_000.0),
        "factor": setting("rope.scaling.factor", setting("rope.scale_linear", 0)) or 1,
        "original_max_position_embeddings": setting("rope.scaling.original_context_length", context),
    }
    turned = rotation(head_size, rope, context)
    if kind == "llama" and (divisors := tensors.pop("rope_freqs.weight", None)):
        turned = replace(turned, frequencies=tuple(np.divide(turned.frequencies, divisors())))
    shape = DecoderShape(
        (Attention(turned),) * setting("block_count"),
        heads,
        head_size,
        context,
        setting("attention.layer_norm_rms_epsilon"),
        head_size**-0.5,
        biased=tuple({name.split(".")[-2] for name in tensors if name.endswith("_proj.bias")}),
        is_tied=True,
        is_interleaved=kind == "llama",
        has_head_norms=kind == "qwen3",
    )
    return DecoderWeights(shape, tensors)


def _check_gguf(reader: Any, kind: str) -> None:
    if (parts := field(reader, "split.count", 0)) > 1:
        raise NotSupported(f"it is one of {parts} parts, which llama-gguf-split --merge joins")
    if field(reader, "general.type") == "adapter":
        raise NotSupported("it is an adapter, which llama-export-lora merges into its model")
    if kind not in GGUF_ARCHITECTURES:
        known = ", ".join(GGUF_ARCHITECTURES)
        raise NotSupported(f"its architecture is {kind}; GGUF files of {known} can be converted")
    if field(reader, f"{kind}.pooling_type") or not field(reader, f"{kind}.attention.causal", True):
        raise NotSupported("it is a model for embeddings or reranking")
    if field(reader, f"{kind}.expert_count"):
        raise NotSupported("it has several experts")
    for name in reader.fields:
        is_relevant = name.startswith((f"{kind}.attention.", f"{kind}.rope."))
        if is_relevant and name.partition(".")[2] not in _GGUF_SETTINGS:
            raise NotSupported(f"it has the setting {name}")


def _usual_name(name: str) -> str:
    """Return Hugging Face's name for a tensor of a GGUF file."""
    parts = re.sub(r"^blk\.", "model.layers.", name).split(".")
    return ".".join(_GGUF_NAMES.get(part, part) for part in parts)


def field(reader: Any, name: str, default: Any = None) -> Any:
    """Return a value of a GGUF file's metadata."""
    found = reader.get_field(name)
    return default if found is None else found.contents()
