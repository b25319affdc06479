"""Has onnxruntime-genai's model builder convert a text generator, and rounds what it leaves in float32.

The builder does not round embeddings, and has no float16 for the CPU.

Source: microsoft/onnxruntime-genai ``src/python/py/models/builder.py``.
"""

import mmap
import sys
from pathlib import Path
from typing import Final

import numpy as np
import onnx

from agent.features.language.workers.convert.decoder_shape import NotSupported
from agent.features.language.workers.convert.decoder_weights import folder_tensors
from agent.features.language.workers.convert.graph_writer import DATA, GraphWriter
from agent.features.language.workers.convert.weight_rounding import BITS, BYTE, HALF, rounded

OPTIONS: Final = (
    "accuracy_level=4",
    "block_size=32",
    "prune_lm_head=true",
    "hf_remote=false",
    "hf_token=false",
    "windowed_kv_cache=false",
)
"""Multiply in 8 bits; compute scores for the last token of a prompt only; run no code from the folder; keep all tokens
in the cache, so that a conversation can go on from any of them.
"""
_BUILT: Final = {"int4": ("int4", "algo_config=rtn_last"), "int8": ("int8",), "fp16": ("fp32",), "fp32": ("fp32",)}
"""By precision, the builder's and further options. With 4 bits the head keeps 8."""


def main(source: Path, folder: Path, precision: str) -> None:
    """Convert a folder.

    Raises:
        NotSupported: its embeddings cannot be rounded. The builder itself raises anything.
    """
    built, *options = _BUILT[precision]
    if any(name.endswith("lm_head.weight") for name in folder_tensors(source)):
        # Otherwise it drops the head if config.json says that it is tied.
        options.append("shared_embeddings=false")
    build(source, folder, built, *OPTIONS, *options)
    _round_rest(folder, max(BITS[precision], BYTE))


def build(source: Path, folder: Path, precision: str, *options: str) -> None:
    """Run the builder as its command does."""
    from onnxruntime_genai.models import builder  # noqa: PLC0415 - optional, and takes seconds

    given = None, str(source), str(folder), precision, "cpu", str(folder.with_name("cache"))
    builder.create_model(*given, **builder.parse_extra_options(*given, list(options)))


def _round_rest(folder: Path, bits: int) -> None:
    """Round the embeddings, and with 16 bits the other matrices too."""
    model = onnx.load(folder / "model.onnx", load_external_data=False)
    graph = model.graph
    unrounded = (folder / DATA).rename(folder / f"{DATA}.unrounded")  # Windows cannot delete a mapped file
    with unrounded.open("rb") as file:
        former = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    tables = {node.input[0]: node for node in graph.node if node.op_type == "Gather" and node.input[1] == "input_ids"}
    weights = {node.input[1] for node in graph.node if node.op_type == "MatMul"}
    shared = {name for node in graph.node if node.op_type != "Gather" for name in node.input}
    with (folder / DATA).open("wb") as data:
        writer = GraphWriter(data)
        for tensor in graph.initializer:
            if not (place := {entry.key: entry.value for entry in tensor.external_data}):
                writer.initializers.append(tensor)
                continue
            begin = int(place.get("offset", 0))
            content = former[begin : begin + int(place["length"])]
            is_table = tensor.name in tables and tensor.name not in shared
            if tensor.data_type != onnx.TensorProto.FLOAT or not (
                is_table or (bits == HALF and tensor.name in weights)
            ):
                writer.external(tensor.name, tensor.data_type, tensor.dims, content)
                continue
            values = np.frombuffer(content, np.float32).reshape(tensor.dims)
            if is_table:
                writer.rows_of(writer.matrix(tensor.name, values, bits), "input_ids", tables[tensor.name].output[0])
                graph.node.remove(tables[tensor.name])
            else:
                writer.floats(tensor.name, rounded(values, bits).levels)
    made = onnx.helper.make_graph(
        [*writer.nodes, *graph.node], graph.name, graph.input, graph.output, writer.initializers
    )
    graph.CopyFrom(made)
    (folder / "model.onnx").write_bytes(model.SerializeToString())
    former.close()
    unrounded.unlink()


def run(source: str, folder: str, precision: str) -> None:
    """Convert, for ``confined_converter``."""
    try:
        main(Path(source), Path(folder), precision)
    except NotSupported as reason:
        sys.exit(str(reason))
