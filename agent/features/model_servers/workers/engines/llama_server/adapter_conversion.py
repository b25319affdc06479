"""Converts a LoRA adapter from PEFT's files to the GGUF file that llama-server reads.

Each pair of matrices gets the name of the base's tensor. llama.cpp has one scale for a whole adapter, and PEFT may have
another for each layer, so the scale is multiplied into the second matrix, in float32.

Sources: llama.cpp ``src/llama-adapter.cpp``; ggml ``docs/gguf.md``; peft ``tuners/lora/layer.py``.
"""

import json
import math
import re
import struct
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from agent.drivers.model_files.gguf_table import MAGIC
from agent.drivers.model_files.safetensors_files import read_header
from agent.features.model_servers.drivers.model_archive import ADAPTER_CONFIG, ADAPTER_WEIGHTS
from agent.features.model_servers.workers.engines.llama_server.model import LlamaServerModel
from agent.foundation.errors import Malformed, UsageError
from agent.logic.training.safetensors_header import StoredTensor

Matrix = npt.NDArray[np.float32]

INTERLEAVED: Final = ("llama", "granite", "smollm3")
"""Architectures whose GGUF files have the rows of each head's queries and keys in another order than transformers."""
UNCHANGED: Final = ("gemma", "gemma2", "gemma3", "olmo2", "phi3", "qwen2", "qwen2moe", "qwen3", "qwen3moe")
"""Architectures whose GGUF files have the matrices as they are. With others, a guess could change answers silently."""
_LAYERS: Final = {
    "self_attn.q_proj": "attn_q",
    "self_attn.k_proj": "attn_k",
    "self_attn.v_proj": "attn_v",
    "self_attn.qkv_proj": "attn_qkv",
    "self_attn.o_proj": "attn_output",
    "mlp.gate_proj": "ffn_gate",
    "mlp.up_proj": "ffn_up",
    "mlp.gate_up_proj": "ffn_up",
    "mlp.down_proj": "ffn_down",
}
_TENSOR: Final = re.compile(r"base_model\.model\.(?P<module>.+)\.lora_(?P<half>[AB])\.weight")
_MODULE: Final = re.compile(r"(?:model\.|language_model\.){1,3}layers\.(?P<block>\d+)\.(?P<layer>.+)")
_FLOATS: Final = {"F64": "<f8", "F32": "<f4", "F16": "<f2", "BF16": "<u2"}
_VERSION, _ALIGNMENT = 3, 32
_FLOAT32_VALUE, _TEXT_VALUE, _FLOAT32_TENSOR = 6, 8, 0
_OTHER_ENGINE: Final = "serve its base with vLLM or SGLang, or merge the adapter and push the result"


def convert_adapter(folder: Path, base: LlamaServerModel, target: Path) -> int:
    """Write the GGUF file of an adapter, and return its size.

    Raises:
        AtollError: it is not for this base, or changes what llama-server cannot.
    """
    architecture = base.header.architecture
    if architecture not in (*INTERLEAVED, *UNCHANGED):
        raise UsageError(
            f"adapters are not converted for the architecture {architecture!r:.80}",
            why=f"they are for {', '.join(sorted((*INTERLEAVED, *UNCHANGED)))}",
            mend=_OTHER_ENGINE,
        )
    config = _read_config(folder)
    tensors = {}
    for module, (down, up) in _read_pairs(folder / ADAPTER_WEIGHTS).items():
        name = _name_in_base(module)
        _check_shapes(module, down, up, base.shapes.get(name))
        if architecture in INTERLEAVED and (heads := _count_heads(name, base)):
            up = up.reshape(heads, 2, -1, up.shape[1]).swapaxes(1, 2).reshape(up.shape)  # noqa: PLW2901
        tensors[f"{name}.lora_a"] = down
        tensors[f"{name}.lora_b"] = up * np.float32(_find_scale(module, len(down), config))
    _write(target, architecture, tensors)
    return target.stat().st_size


def _read_config(folder: Path) -> dict[str, Any]:
    try:
        config = json.loads((folder / ADAPTER_CONFIG).read_bytes())
    except ValueError as error:
        raise Malformed(f"its {ADAPTER_CONFIG} is not JSON", why=str(error)) from None
    if not isinstance(config, dict):
        raise Malformed(f"its {ADAPTER_CONFIG} is not a JSON object")
    return config


def _read_pairs(path: Path) -> dict[str, tuple[Matrix, Matrix]]:
    """Return the two matrices of each module."""
    halves: dict[str, dict[str, Matrix]] = {}
    for name, tensor in read_header(path).tensors.items():
        found = _TENSOR.fullmatch(name)
        if found is None or len(tensor.shape) != 2 or tensor.dtype not in _FLOATS:  # noqa: PLR2004 - a matrix
            raise UsageError(f"llama-server cannot apply its tensor {name!r:.200}", mend=_OTHER_ENGINE)
        matrix = _read_matrix(path, tensor)
        if not np.isfinite(matrix).all():
            raise Malformed(f"its tensor {name!r:.200} has NaN or infinity", mend="its training has diverged")
        halves.setdefault(found["module"], {})[found["half"]] = matrix
    for module, pair in halves.items():
        if pair.keys() != {"A", "B"}:
            raise Malformed(f"it has only one of the two matrices for {module!r:.200}")
    return {module: (pair["A"], pair["B"]) for module, pair in halves.items()}


def _read_matrix(path: Path, tensor: StoredTensor) -> Matrix:
    numbers = np.fromfile(path, _FLOATS[tensor.dtype], math.prod(tensor.shape), offset=tensor.start)
    if tensor.dtype == "BF16":  # the upper half of a float32
        numbers = (numbers.astype(np.uint32) << 16).view(np.float32)
    return numbers.astype(np.float32).reshape(tensor.shape)


def _name_in_base(module: str) -> str:
    found = _MODULE.fullmatch(module)
    if found is None or found["layer"] not in _LAYERS:
        raise UsageError(
            f"llama-server cannot apply its change of {module!r:.200}",
            why="only attention and dense feed-forward layers are converted",
            mend=_OTHER_ENGINE,
        )
    return f"blk.{found['block']}.{_LAYERS[found['layer']]}.weight"


def _check_shapes(module: str, down: Matrix, up: Matrix, in_base: tuple[int, ...] | None) -> None:
    if not down.size or len(down) != up.shape[1]:
        raise Malformed(f"its two matrices for {module!r:.200} have different ranks")
    if in_base != (len(up), down.shape[1]):
        has = "no such layer" if in_base is None else " by ".join(map(str, in_base))
        raise UsageError(
            "it was trained for another base",
            why=f"{module!r:.200} has {len(up)} by {down.shape[1]} weights, and the base has {has}",
            mend="push it with the --base that it was trained for",
        )


def _count_heads(name: str, base: LlamaServerModel) -> int:
    """Return the heads of a matrix for queries or keys; 0 for any other."""
    header = base.header
    heads = header.number(f"{header.architecture}.attention.head_count")
    if ".attn_k." in name:
        return header.number(f"{header.architecture}.attention.head_count_kv") or heads
    return heads if ".attn_q." in name else 0


def _find_scale(module: str, rank: int, config: Mapping[str, Any]) -> float:
    alpha = config.get("lora_alpha", 8)
    patterns = config.get("alpha_pattern")
    for pattern, value in patterns.items() if isinstance(patterns, dict) else ():
        ending = pattern.replace("\\.", ".")
        if not re.fullmatch(r"\^?[\w.]+", ending):  # an arbitrary expression could take for ever to match
            raise UsageError(f"its alpha_pattern has the expression {pattern!r:.80}", mend="name the layers instead")
        if f"^{module}" == ending or f".{module}".endswith(f".{ending}"):
            alpha = value
            break
    if not isinstance(alpha, int | float) or not math.isfinite(alpha):
        raise Malformed("its lora_alpha is not a number")
    return alpha / (math.sqrt(rank) if config.get("use_rslora") else rank)


def _write(target: Path, architecture: str, tensors: Mapping[str, Matrix]) -> None:
    texts = {"general.architecture": architecture, "general.type": "adapter", "adapter.type": "lora"}
    head = bytearray(MAGIC + struct.pack("<IQQ", _VERSION, len(tensors), len(texts) + 1))
    for key, text in texts.items():
        head += _pack_text(key) + struct.pack("<I", _TEXT_VALUE) + _pack_text(text)
    head += _pack_text("adapter.lora.alpha") + struct.pack("<If", _FLOAT32_VALUE, 0.0)  # 0: no further scale
    offset = 0
    for name, matrix in tensors.items():
        head += _pack_text(name) + struct.pack("<IQQIQ", 2, *reversed(matrix.shape), _FLOAT32_TENSOR, offset)
        offset += matrix.nbytes + -matrix.nbytes % _ALIGNMENT
    with target.open("wb") as file:
        for content in (bytes(head), *(matrix.tobytes() for matrix in tensors.values())):
            file.write(content)
            file.write(bytes(-len(content) % _ALIGNMENT))


def _pack_text(text: str) -> bytes:
    encoded = text.encode()
    return struct.pack("<Q", len(encoded)) + encoded
