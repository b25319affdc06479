"""Converts a text generator into the decoder that sites run, with weights of 4 bits.

``python -m agent.workers.decoder_export SOURCE FOLDER`` runs in a process of its own, where a model is pushed. ``FOLDER`` gets
the same files as from onnxruntime-genai's model builder, which would take a minute and need gigabytes of packages.

Each row of a matrix is rounded in blocks of 32 weights with a common scale, as in llama.cpp's format Q4_0.

Source: ONNX Runtime ``docs/ContribOperators.md``: ``MatMulNBits``, ``GatherBlockQuantized``, ``GroupQueryAttention``.
"""

import json
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, BinaryIO, Final

import numpy as np
from onnx import TensorProto, helper

from agent.workers.decoder_weights import (
    Array,
    DecoderWeights,
    NotSupported,
    read_folder,
    read_gguf,
)

BLOCK: Final = 32
ROWS: Final = 2048
"""Rows of a matrix that are rounded together; more would take more memory."""
ACCURACY: Final = 4
"""Numbers are multiplied in 8 bits."""
_CONTRIB: Final = "com.microsoft"


class _Graph:
    """Nodes, and weights that go to an external data file."""

    def __init__(self, weights: DecoderWeights, data: BinaryIO) -> None:
        self._weights, self._data = weights, data
        self.nodes: list[Any] = []
        self.initializers: list[Any] = []

    def node(self, operator: str, inputs: Sequence[str], *outputs: str, **attributes: Any) -> str:
        """Add an operator; return its first output."""
        is_contrib = operator not in _STANDARD
        made = helper.make_node(
            operator, inputs, outputs, domain=_CONTRIB if is_contrib else "", **attributes
        )
        self.nodes.append(made)
        return outputs[0]

    def constant(self, name: str, value: Array) -> str:
        """Add a small tensor to the graph itself."""
        kind = helper.np_dtype_to_tensor_dtype(value.dtype)
        self.initializers.append(
            helper.make_tensor(name, kind, value.shape, value.tobytes(), raw=True)
        )
        return name

    def tensor(self, name: str, value: Array) -> str:
        """Write a tensor to the external data file."""
        made = TensorProto(name=name, dims=value.shape, data_location=TensorProto.EXTERNAL)
        made.data_type = helper.np_dtype_to_tensor_dtype(value.dtype)
        self._data.write(bytes(-self._data.tell() % 64))
        places = {"location": DATA, "offset": self._data.tell(), "length": value.nbytes}
        for key, place in places.items():
            made.external_data.add(key=key, value=str(place))
        self._data.write(value.tobytes())
        self.initializers.append(made)
        return name

    def vector(self, name: str) -> str:
        """Add a weight that is not rounded."""
        return self.tensor(name, self.read(name))

    def read(self, name: str) -> Array:
        """Return a weight of the model."""
        found = self._weights.read(name)
        if found is None:
            raise NotSupported(f"it has no {name}")
        return found

    def matrix(self, *names: str) -> tuple[str, str, int, int]:
        """Add matrices below each other; return the names of weights and scales, and the numbers of columns and rows."""
        found = np.concatenate([self.read(f"{name}.weight") for name in names])
        levels, scales = quantized(found)
        first = names[0]
        rows, columns = found.shape
        return (
            self.tensor(f"{first}.levels", levels), self.tensor(f"{first}.scales", scales), columns, rows,
        )  # fmt: skip

    def product(self, x: str, matrix: tuple[str, str, int, int], name: str) -> str:
        """Multiply by a matrix."""
        levels, scales, columns, rows = matrix
        return self.node(
            "MatMulNBits", [x, levels, scales], name,
            K=columns, N=rows, bits=4, block_size=BLOCK, accuracy_level=ACCURACY,
        )  # fmt: skip

    def projection(self, x: str, *names: str) -> str:
        """Multiply by weights of the model, and add their bias if they have one."""
        found = self.product(x, self.matrix(*names), f"{names[0]}.output")
        biases = [self._weights.read(f"{name}.bias") for name in names]
        given = [one for one in biases if one is not None]
        if not given:
            return found
        if len(given) < len(biases):
            raise NotSupported("some of its projections have a bias, and others none")
        bias = self.tensor(f"{names[0]}.bias", np.concatenate(given))
        return self.node("Add", [found, bias], f"{names[0]}.sum")


_STANDARD: Final = frozenset({
    "Add", "Cast", "Gather", "Mul", "ReduceSum", "Reshape", "Shape", "Sigmoid", "SimplifiedLayerNormalization", "Sub",
})  # fmt: skip
DATA: Final = "model.onnx.data"


def quantized(matrix: Array) -> tuple[Array, Array]:
    """Round a matrix to 4 bits; return two weights in each byte, and the scales of the blocks.

    Raises:
        NotSupported: a row does not consist of whole blocks.
    """
    rows, columns = matrix.shape
    if columns % BLOCK:
        raise NotSupported(f"it has a matrix of {columns} columns")
    levels = np.empty((rows, columns // BLOCK, BLOCK // 2), np.uint8)
    scales = np.empty((rows, columns // BLOCK), np.float32)
    for begin in range(0, rows, ROWS):
        blocks = matrix[begin : begin + ROWS].reshape(-1, columns // BLOCK, BLOCK)
        most, least = blocks.max(-1), blocks.min(-1)
        # The largest weight of a block becomes -8, the end of the range that is farther from 0.
        scale = np.where(most > -least, most, least) / -8
        with np.errstate(divide="ignore"):
            factor = np.where(scale, 1 / scale, 0).astype(np.float32)
        found = np.minimum(blocks * factor[..., None] + np.float32(8.5), 15).astype(np.uint8)
        levels[begin : begin + ROWS] = found[..., ::2] | found[..., 1::2] << 4
        scales[begin : begin + ROWS] = scale
    return levels, scales


def write_decoder(weights: DecoderWeights, folder: Path) -> None:
    """Write the graph, its weights and ``genai_config.json``.

    Raises:
        NotSupported: the model has another form.
    """
    shape, weights = weights.shape, _with_scaled_queries(weights)
    with (folder / DATA).open("wb") as data:
        graph = _Graph(weights, data)
        vocabulary = _layers(graph, weights)
    past = [f"{layer}.{kind}" for layer in range(shape.layers) for kind in ("key", "value")]

    def cache(name: str, length: str) -> Any:
        sizes: list[str | int | None] = ["batch", shape.kv_heads, length, shape.head_size]
        return helper.make_tensor_value_info(name, TensorProto.FLOAT, sizes)

    ids = [
        helper.make_tensor_value_info(name, TensorProto.INT64, ["batch", length])
        for name, length in (("input_ids", "tokens"), ("attention_mask", "total"))
    ]
    logits = helper.make_tensor_value_info("logits", TensorProto.FLOAT, ["batch", 1, vocabulary])
    made = helper.make_graph(
        graph.nodes, "decoder",
        [*ids, *(cache(f"past_key_values.{name}", "past") for name in past)],
        [logits, *(cache(f"present.{name}", "total") for name in past)],
        graph.initializers,
    )  # fmt: skip
    opsets = [helper.make_opsetid("", 21), helper.make_opsetid(_CONTRIB, 1)]
    model = helper.make_model(made, opset_imports=opsets, ir_version=10)
    (folder / "model.onnx").write_bytes(model.SerializeToString())
    config = {
        "context_length": shape.context, "eos_token_id": shape.eos, "decoder": {"head_size": shape.head_size},
    }  # fmt: skip
    (folder / "genai_config.json").write_text(json.dumps({"model": config}))


def _with_scaled_queries(weights: DecoderWeights) -> DecoderWeights:
    """Divide queries by the root of their size in their weights, instead of in the attention.

    Only without a factor does ONNX Runtime multiply a single query by the keys where they are. Otherwise it copies them first.
    """
    factor = np.float32(weights.shape.head_size**-0.5)

    def read(name: str) -> Array | None:
        found = weights.read(name)
        return found * factor if found is not None and ".q_proj." in name else found

    return replace(weights, read=read)


def _layers(graph: _Graph, weights: DecoderWeights) -> int:
    """Add everything from the tokens to their scores; return the size of the vocabulary."""
    shape, node = weights.shape, graph.node
    one, last = graph.constant("one", np.array([1])), graph.constant("last", np.array([-1]))
    lengths = node("ReduceSum", ["attention_mask", one], "lengths", keepdims=0)
    before = node("Cast", [node("Sub", [lengths, one], "before")], "seqlens", to=TensorProto.INT32)
    total = node("Shape", ["attention_mask"], "total_long", start=1)
    total = node("Cast", [total], "total", to=TensorProto.INT32)
    angles = np.arange(shape.context)[:, None] * shape.frequencies
    rotation = [
        graph.tensor(name, table(angles).astype(np.float32))
        for name, table in (("cos", np.cos), ("sin", np.sin))
    ]
    embeddings = graph.matrix("model.embed_tokens")
    head = embeddings if shape.is_tied else graph.matrix("lm_head")
    levels, scales, columns, rows = embeddings
    flat = graph.constant("embedding_shape", np.array([rows, columns // 2]))
    x = node("Reshape", [levels, flat], "embeddings")
    x = node(
        "GatherBlockQuantized", [x, "input_ids", scales], "x",
        bits=4, block_size=BLOCK, gather_axis=0, quantize_axis=1,
    )  # fmt: skip
    branch = ""
    for number in range(shape.layers):
        sys.stdout.write(f"Reading layer {number} of {shape.layers}\n")
        layer = f"model.layers.{number}"
        x, normed = _normed(graph, x, branch, f"{layer}.input_layernorm.weight", shape.epsilon)
        queries = graph.projection(normed, *(f"{layer}.self_attn.{kind}_proj" for kind in "qkv"))
        places = [f"{number}.key", f"{number}.value"]
        attention = node(
            "GroupQueryAttention",
            [queries, "", "", *(f"past_key_values.{name}" for name in places), before, total, *rotation],
            f"{layer}.attention", *(f"present.{name}" for name in places),
            num_heads=shape.heads, kv_num_heads=shape.kv_heads, do_rotary=1, local_window_size=shape.window,
            rotary_interleaved=int(shape.is_interleaved), scale=1.0,
        )  # fmt: skip
        branch = graph.projection(attention, f"{layer}.self_attn.o_proj")
        x, normed = _normed(graph, x, branch, f"{layer}.post_attention_layernorm.weight", shape.epsilon)  # fmt: skip
        gate = graph.projection(normed, f"{layer}.mlp.gate_proj")
        sigmoid = node("Sigmoid", [gate], f"{layer}.sigmoid")
        gate = node("Mul", [gate, sigmoid], f"{layer}.gate")
        up = graph.projection(normed, f"{layer}.mlp.up_proj")
        branch = graph.projection(node("Mul", [gate, up], f"{layer}.gated"), f"{layer}.mlp.down_proj")  # fmt: skip
    _, normed = _normed(graph, x, branch, "model.norm.weight", shape.epsilon)
    # Only the last token's scores are of interest.
    graph.product(node("Gather", [normed, last], "final", axis=1), head, "logits")
    return rows


def _normed(graph: _Graph, x: str, branch: str, name: str, epsilon: float) -> tuple[str, str]:
    """Add a branch to the main path; return the sum, and the sum normalized."""
    weight = graph.vector(name)
    if not branch:
        normed = graph.node(
            "SimplifiedLayerNormalization", [x, weight], f"{name}.normed", epsilon=epsilon, axis=-1
        )
        return x, normed
    outputs = f"{name}.normed", "", "", f"{name}.sum"
    normed = graph.node("SkipSimplifiedLayerNormalization", [x, branch, weight], *outputs, epsilon=epsilon)  # fmt: skip
    return outputs[-1], normed


def main(source: Path, folder: Path) -> None:
    """Convert a folder, or a GGUF file."""
    folder.mkdir()
    if source.is_dir():
        write_decoder(read_folder(source), folder)
        return
    from gguf import GGUFReader  # noqa: PLC0415 - optional

    from agent.workers.gguf_tokenizer import write_tokenizer  # noqa: PLC0415

    try:
        reader = GGUFReader(source)
    except (ValueError, IndexError) as error:
        raise NotSupported(f"it is cut off or damaged, so download it again ({error})") from None
    weights = read_gguf(reader)
    write_tokenizer(reader, folder)
    write_decoder(weights, folder)


if __name__ == "__main__":
    try:
        main(Path(sys.argv[1]), Path(sys.argv[2]))
    except NotSupported as reason:
        raise SystemExit(str(reason)) from None
