"""Converts a text generator into the decoder that sites run.

It writes the same files as onnxruntime-genai's model builder, which would take a minute and need gigabytes of packages.

Source: ONNX Runtime ``docs/ContribOperators.md``: ``GroupQueryAttention``.
"""

import json
import sys
from itertools import groupby
from math import sqrt
from pathlib import Path
from typing import Any, BinaryIO, Final

import numpy as np
from onnx import TensorProto, helper

from agent.features.language.workers.convert.decoder_shape import Array, NotSupported, OtherArchitecture, Rotation
from agent.features.language.workers.convert.decoder_weights import (
    EMBEDDINGS,
    HEAD,
    DecoderWeights,
    read_folder,
    read_gguf,
)
from agent.features.language.workers.convert.graph_writer import CONTRIB, DATA, GraphWriter, Matrix
from agent.features.language.workers.convert.weight_rounding import bits_of

OTHER_ARCHITECTURE: Final = 3
"""Exit status if the model builder should try."""


class _Graph(GraphWriter):
    """Takes its weights from a model."""

    def __init__(self, weights: DecoderWeights, data: BinaryIO, precision: str) -> None:
        super().__init__(data)
        self.shape, self._tensors, self._precision = weights.shape, weights.tensors, precision
        self.unused = {*weights.tensors}
        self._rotations: dict[Rotation, list[str]] = {}

    def read(self, name: str) -> Array:
        """Return a weight of the model."""
        if name not in self._tensors:
            raise NotSupported(f"it has no {name}")
        self.unused.discard(name)
        return self._tensors[name]()

    def norm_weight(self, name: str, factor: float = 1) -> str:
        """Add the weight of a norm, which is not rounded."""
        found = self.read(f"{name}.weight") + np.float32(self.shape.is_gemma)
        return self.tensor(f"{name}.weight", found * np.float32(factor))

    def rotation(self, rotation: Rotation) -> list[str]:
        """Return the tables of cosines and sines, which layers share. They are computed when the graph is loaded."""
        if rotation not in self._rotations:
            name = f"rotation{len(self._rotations)}"
            ends = [
                self.constant(f"{name}.{at}", np.array(bound, np.float32))
                for at, bound in enumerate((0, self.shape.context, 1))
            ]
            places = self.node("Unsqueeze", [self.node("Range", ends, f"{name}.row"), "one"], f"{name}.places")
            frequencies = self.constant(f"{name}.frequencies", np.array(rotation.frequencies, np.float32))
            angles = self.node("Mul", [places, frequencies], f"{name}.angles")
            self._rotations[rotation] = [
                self.times(self.node(table, [angles], f"{name}.{table}"), rotation.factor, f"{name}.{table}_scaled")
                for table in ("Cos", "Sin")
            ]
        return self._rotations[rotation]

    def stacked(self, *names: str, factor: float = 1, scaled: int = 0, is_head: bool = False) -> Matrix:
        """Add matrices below each other, with the first ``scaled`` rows multiplied by ``factor``."""
        whole = np.concatenate([self.read(f"{name}.weight") for name in names])
        factors = np.where(np.arange(len(whole)) < scaled, factor, 1) if scaled else None
        bits = bits_of(names[0], self._precision, len(self.shape.layers), is_head=is_head)
        return self.matrix(names[0], whole, bits, factors)

    def projection(self, x: str, *names: str, factor: float = 1, scaled: int = 0) -> tuple[str, int]:
        """Multiply by weights of the model, as ``stacked``, and add their bias; return the result and its width."""
        products, width = list[str](), 0
        for _, alike in groupby(names, lambda name: bits_of(name, self._precision, len(self.shape.layers))):
            matrix = self.stacked(*alike, factor=factor, scaled=max(0, scaled - width))
            products.append(self.product(x, matrix, f"{names[0]}.output{len(products)}"))
            width += matrix.rows
        found = products[0]
        if len(products) > 1:
            found = self.node("Concat", products, f"{names[0]}.output", axis=-1)
        if names[0].rpartition(".")[2] in self.shape.biased:
            bias = np.concatenate([self.read(f"{name}.bias") for name in names])
            bias[:scaled] *= factor
            added = [found, self.tensor(f"{names[0]}.bias", bias)]
            found = self.node("Add", added, f"{names[0]}.sum")
        return found, width


def write_decoder(weights: DecoderWeights, folder: Path, precision: str = "int8") -> None:
    """Write the graph, its weights and ``genai_config.json``.

    Raises:
        NotSupported: the model has another form.
    """
    shape = weights.shape
    with (folder / DATA).open("wb") as data:
        graph = _Graph(weights, data, precision)
        vocabulary, kv_heads = _layers(graph)
    if graph.unused:
        raise NotSupported(f"it has a tensor {min(graph.unused)}, for which its architecture has no use")
    past = [f"{layer}.{kind}" for layer in range(len(shape.layers)) for kind in ("key", "value")]

    def cache(name: str, length: str) -> Any:
        sizes: list[str | int | None] = ["batch", kv_heads, length, shape.head_size]
        return helper.make_tensor_value_info(name, TensorProto.FLOAT, sizes)

    ids = [
        helper.make_tensor_value_info(name, TensorProto.INT64, ["batch", length])
        for name, length in (("input_ids", "tokens"), ("attention_mask", "total"))
    ]
    logits = helper.make_tensor_value_info("logits", TensorProto.FLOAT, ["batch", 1, vocabulary])
    made = helper.make_graph(
        graph.nodes,
        "decoder",
        [*ids, *(cache(f"past_key_values.{name}", "past") for name in past)],
        [logits, *(cache(f"present.{name}", "total") for name in past)],
        graph.initializers,
    )
    opsets = [helper.make_opsetid("", 21), helper.make_opsetid(CONTRIB, 1)]
    model = helper.make_model(made, opset_imports=opsets, ir_version=10)
    (folder / "model.onnx").write_bytes(model.SerializeToString())
    config = {"context_length": shape.context, "decoder": {"head_size": shape.head_size}}
    (folder / "genai_config.json").write_text(json.dumps({"model": config}))


def _layers(graph: _Graph) -> tuple[int, int]:
    """Add everything from the tokens to their scores; return the numbers of tokens and of heads with keys."""
    shape, node = graph.shape, graph.node
    one = graph.constant("one", np.array([1]))
    graph.constant("last", np.array([-1]))
    lengths = node("ReduceSum", ["attention_mask", one], "lengths", keepdims=0)
    node("Cast", [node("Sub", [lengths, one], "before")], "seqlens", to=TensorProto.INT32)
    total = node("Shape", ["attention_mask"], "total_long", start=1)
    node("Cast", [total], "total", to=TensorProto.INT32)
    is_tied = shape.is_tied and HEAD not in graph.unused
    embeddings = graph.stacked(EMBEDDINGS.removesuffix(".weight"), is_head=is_tied)
    head = embeddings if is_tied else graph.stacked("lm_head", is_head=True)
    x = graph.rows_of(embeddings, "input_ids", "x")
    if shape.is_gemma:
        x = graph.times(x, sqrt(embeddings.columns), "x_scaled")
    branch, kv_heads = "", 0
    for number in range(len(shape.layers)):
        sys.stdout.write(f"Reading layer {number} of {len(shape.layers)}\n")
        layer = f"model.layers.{number}"
        x, normed = _added(graph, x, branch, f"{layer}.input_layernorm")
        branch, kv_heads = _attention(graph, normed, number)
        if number == len(shape.layers) - 1:  # only the last token's scores are of interest
            x, branch = (node("Gather", [each, "last"], f"{each}.last", axis=1) for each in (x, branch))
        branch = graph.projection(branch, f"{layer}.self_attn.o_proj")[0]
        norm = f"{layer}.post_attention_layernorm"
        if shape.is_gemma:
            branch, norm = _normed(graph, branch, norm), f"{layer}.pre_feedforward_layernorm"
        x, normed = _added(graph, x, branch, norm)
        branch = _gated(graph, normed, layer)
        if shape.is_gemma:
            branch = _normed(graph, branch, f"{layer}.post_feedforward_layernorm")
    _, normed = _added(graph, x, branch, "model.norm")
    scores = graph.product(normed, head, "uncapped" if shape.score_cap else "logits")
    if shape.score_cap:
        shares = node("Tanh", [graph.times(scores, 1 / shape.score_cap, "shares")], "capped")
        graph.times(shares, shape.score_cap, "logits")
    return head.rows, kv_heads


def _attention(graph: _Graph, x: str, number: int) -> tuple[str, int]:
    """Add a layer's attention up to its last matrix; return its result and the number of heads with keys.

    Queries get their factor in their weights. Only without a factor of its own does ONNX Runtime's attention multiply a
    single query by the keys where they are. Otherwise it copies them first.
    """
    shape, layer = graph.shape, f"model.layers.{number}"
    name, width = f"{layer}.self_attn", shape.heads * shape.head_size
    parts = [f"{name}.{kind}_proj" for kind in (["qkv"] if shape.is_fused else "qkv")]
    scaled = 0 if shape.has_head_norms else width
    together, rows = graph.projection(x, *parts, factor=shape.query_factor, scaled=scaled)
    kv_heads, rest = divmod(rows - width, 2 * shape.head_size)
    if rest or kv_heads < 1 or shape.heads % kv_heads:
        raise NotSupported(f"{name} does not have {shape.heads} heads of {shape.head_size} numbers")
    inputs = [together, "", ""]
    if shape.has_head_norms:
        inputs = [f"{name}.{kind}" for kind in "qkv"]
        sizes = np.array([shape.heads, kv_heads, kv_heads]) * shape.head_size
        graph.node("Split", [together, graph.constant(f"{name}.sizes", sizes)], *inputs, axis=-1)
        heads = graph.constant(f"{name}.by_head", np.array([0, 0, -1, shape.head_size]))
        flat = graph.constant(f"{name}.by_token", np.array([0, 0, -1]))
        for at, factor in enumerate((shape.query_factor, 1)):
            apart = graph.node("Reshape", [inputs[at], heads], f"{inputs[at]}_heads")
            normed = _normed(graph, apart, f"{inputs[at]}_norm", factor)
            inputs[at] = graph.node("Reshape", [normed, flat], f"{inputs[at]}_normed")
    places, own = [f"{number}.key", f"{number}.value"], shape.layers[number]
    attention = graph.node(
        "GroupQueryAttention",
        [*inputs, *(f"past_key_values.{place}" for place in places), "seqlens", "total", *graph.rotation(own.rotation)],
        f"{layer}.attention",
        *(f"present.{place}" for place in places),
        num_heads=shape.heads,
        kv_num_heads=kv_heads,
        do_rotary=1,
        local_window_size=own.window,
        rotary_interleaved=int(shape.is_interleaved),
        scale=1.0,
        softcap=float(shape.attention_cap) or None,
    )
    return attention, kv_heads


def _gated(graph: _Graph, x: str, layer: str) -> str:
    """Add a layer's feed-forward part."""
    node, activation = graph.node, graph.shape.activation
    # One product for both, so that threads wait for each other less often.
    parts = ["gate_up"] if graph.shape.is_fused else ["gate", "up"]
    both, _ = graph.projection(x, *(f"{layer}.mlp.{part}_proj" for part in parts))
    gate, up = f"{both}.gate", f"{both}.up"
    node("Split", [both], gate, up, axis=-1, num_outputs=2)
    if activation == "silu":
        gate = node("Mul", [gate, node("Sigmoid", [gate], f"{layer}.sigmoid")], f"{layer}.gate")
    elif activation == "relu":
        gate = node("Relu", [gate], f"{layer}.gate")
    else:
        way = "tanh" if activation == "gelu_tanh" else "none"
        gate = node("Gelu", [gate], f"{layer}.gate", approximate=way)
    return graph.projection(node("Mul", [gate, up], f"{layer}.gated"), f"{layer}.mlp.down_proj")[0]


def _normed(graph: _Graph, x: str, name: str, factor: float = 1) -> str:
    inputs = [x, graph.norm_weight(name, factor)]
    return graph.node(
        "SimplifiedLayerNormalization", inputs, f"{name}.weight.normed", epsilon=float(graph.shape.epsilon), axis=-1
    )


def _added(graph: _Graph, x: str, branch: str, name: str) -> tuple[str, str]:
    """Add a branch to the main path; return the sum, and the sum normalized."""
    if not branch:
        return x, _normed(graph, x, name)
    inputs = [x, branch, graph.norm_weight(name)]
    outputs = f"{name}.weight.normed", "", "", f"{name}.weight.sum"
    normed = graph.node("SkipSimplifiedLayerNormalization", inputs, *outputs, epsilon=float(graph.shape.epsilon))
    return outputs[-1], normed


def main(source: Path, folder: Path, precision: str = "int8") -> None:
    """Convert a folder, or a GGUF file."""
    folder.mkdir()
    if source.is_dir():
        write_decoder(read_folder(source), folder, precision)
        return
    from gguf import GGUFReader  # noqa: PLC0415 - optional

    from agent.features.language.workers.convert.gguf_tokenizer import write_tokenizer  # noqa: PLC0415

    try:
        reader = GGUFReader(source)
    except (ValueError, IndexError) as error:
        raise NotSupported(f"it is cut off or damaged, so download it again ({error})") from None
    weights = read_gguf(reader)
    write_tokenizer(reader, folder)
    write_decoder(weights, folder, precision)


def run(source: str, folder: str, precision: str) -> None:
    """Convert, for ``confined_converter``."""
    try:
        main(Path(source), Path(folder), precision)
    except NotSupported as reason:
        sys.stdout.write(f"{reason}\n")
        sys.exit(OTHER_ARCHITECTURE if isinstance(reason, OtherArchitecture) else 1)
