"""Exports BERT and its relatives so that one run reads several texts, without padding.

The texts stand one after the other in a single row of tokens. All steps but attention treat each token on its own, and
attention runs once for each text. So a text gets the same numbers whichever texts share its run.

The input that says where the texts begin has a default, with which the graph reads one text, as older sites expect.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np
import onnx_ir
import torch
from onnx_ir.passes.common import InlinePass, NameFixPass
from torch import Tensor
from transformers import AttentionInterface

from agent.features.pipelines.workers.export.original import traced
from agent.features.pipelines.workers.text_batches import STARTS

MODEL_TYPES: Final = ("bert", "camembert", "distilbert", "electra", "roberta", "xlm-roberta")
"""Their attention knows no positions, and their classifiers read only the first token."""
_DOMAIN: Final = "atoll"
_ATTENTION: Final = """
<ir_version: 10, opset_import: ["": OPSET]> unused () => () {}
<domain: "atoll", opset_import: ["": OPSET, "com.microsoft": 1]>
AttendEach <heads, scale> (query, key, value, query_lengths, lengths) => (mixed) {
    queries = SplitToSequence <axis = 1> (query, query_lengths)
    keys = SplitToSequence <axis = 1> (key, lengths)
    values = SplitToSequence <axis = 1> (value, lengths)
    count = SequenceLength (keys)
    none = SequenceEmpty ()
    all = Loop (count, , none) <
        body = text (int64 at, bool goes_on, seq(float[]) before) => (bool still, seq(float[]) after) {
            q = SequenceAt (queries, at)
            k = SequenceAt (keys, at)
            v = SequenceAt (values, at)
            one = com.microsoft.MultiHeadAttention <num_heads: int = @heads, scale: float = @scale> (q, k, v)
            after = SequenceInsert (before, one)
            still = Identity (goes_on)
        }
    >
    mixed = ConcatFromSequence <axis = 1> (all)
}
"""
_PADDING: Final = """
<ir_version: 10, opset_import: ["": 18]>
padding (int64[texts, columns] attention_mask) => (int64[1, ?] kept, int64[?] firsts, int64[?, ?] places) {
    zero = Constant <value_int = 0> ()
    one = Constant <value_int = 1> ()
    last = Constant <value_ints = [-1]> ()
    counts = ReduceSum (attention_mask, last)
    lengths = Max (counts, one)
    offsets = CumSum <exclusive = 1> (lengths, zero)
    firsts = Reshape (offsets, last)
    shape = Shape (attention_mask)
    width = Gather (shape, one)
    columns = Range (zero, width, one)
    is_token = Less (columns, lengths)
    flat = Reshape (is_token, last)
    kept = NonZero (flat)
    own_places = Add (offsets, columns)
    places = Where (is_token, own_places, offsets)
}
"""
"""Finds the tokens among the padding, where each text begins once packed, and the packed place of each padded one."""


def can_pack(config: Any) -> bool:
    """Whether ``packed_graph`` can export the model with these settings."""
    is_plain = not getattr(config, "is_decoder", False) and not config.chunk_size_feed_forward
    return config.model_type in MODEL_TYPES and is_plain


def packed_graph(model: Any, example: Mapping[str, Tensor], outputs: Sequence[str], *, is_classifier: bool) -> Any:
    """Export a model. A classifier's output has a row for each text; other outputs have one row of all tokens."""
    module, usual = _Packed(model, [*example], outputs), model.config._attn_implementation  # noqa: SLF001 - no getter
    AttentionInterface.register(_DOMAIN, _attend)
    model.set_attn_implementation(_DOMAIN)
    layers = (getattr(model.base_model, "encoder", None) or model.base_model.transformer).layer
    hook = layers[-1].register_forward_pre_hook(_only_first_tokens, with_kwargs=True) if is_classifier else None
    try:
        free = {STARTS: {0: "texts"}, **{name: {1: "tokens"} for name in example}}
        found = traced(module, {**example, STARTS: torch.tensor([0, 2, 5])}, outputs, free)
    finally:  # the comparison needs the model as it was
        model.set_attn_implementation(usual)
        if hook is not None:
            hook.remove()
    found.functions.update(onnx_ir.from_onnx_text(_ATTENTION.replace("OPSET", str(found.opset_imports[""]))).functions)
    NameFixPass()(InlinePass()(found).model)
    del found.opset_imports[_DOMAIN]
    starts = found.graph.inputs[-1]
    starts.const_value = onnx_ir.tensor(np.zeros(1, np.int64), name=STARTS)
    found.graph.register_initializer(starts)
    return found


def accept_padded_texts(model: Any) -> None:
    """Give a packed graph the usual inputs and output of an encoder: a row for each text, padded at its end."""
    graph, padding, tape = model.graph, onnx_ir.from_onnx_text(_PADDING).graph, onnx_ir.tape.Tape()
    (kept, firsts, places), mask, nodes = padding.outputs, padding.inputs.pop(), [*padding]
    padding.outputs.clear()
    padding.remove(nodes)
    graph.inputs.pop().replace_all_uses_with(firsts)
    del graph.initializers[STARTS]
    flat = tape.op("Constant", [], {"value_ints": [-1]})
    for at, packed in enumerate(graph.inputs):
        graph.inputs[at] = padded = onnx_ir.val(packed.name, packed.dtype, mask.shape)
        packed.replace_all_uses_with(tape.op("Gather", [tape.op("Reshape", [padded, flat]), kept]))
    graph.inputs.append(mask)
    states = graph.outputs[0]
    rows = tape.op("Gather", [tape.op("Flatten", [states], {"axis": 2}), places])
    rows.name, rows.type, rows.shape = states.name, states.type, onnx_ir.Shape(["texts", "columns", states.shape[-1]])
    graph.extend([*nodes, *tape.nodes])
    graph.outputs[0] = rows
    graph.sort()
    NameFixPass()(model)


class _Packed(torch.nn.Module):
    """Runs a model with positions that begin anew with each text."""

    def __init__(self, model: Any, inputs: Sequence[str], outputs: Sequence[str]) -> None:
        super().__init__()
        self._model, self._inputs, self._outputs = model, inputs, outputs

    def forward(self, *inputs: Tensor) -> list[Tensor]:
        given, starts = dict(zip(self._inputs, inputs[:-1], strict=True)), inputs[-1]
        ids = given["input_ids"][0]
        places = torch.arange(ids.shape[0])
        text = (places[:, None] >= starts).sum(1) - 1
        lengths = (text[:, None] == torch.arange(starts.shape[0])).sum(0)
        positions = places - starts[text]
        if (padding := self._model.base_model.embeddings.position_embeddings.padding_idx) is not None:
            counts = (ids != padding).long()  # RoBERTa skips this token, and counts from the position after it
            counted = counts.cumsum(0)
            positions = (counted - (counted - counts)[starts[text]]) * counts + padding
        found = self._model(**given, position_ids=positions[None], text_starts=starts, text_lengths=lengths)
        return [found[name] for name in self._outputs]


def _only_first_tokens(_layer: Any, given: tuple[Any, ...], named: dict[str, Any]) -> tuple[Any, Any]:
    """Let the last layer compute only the token of each text that a classifier reads."""
    states, *others = given
    return (states[0].index_select(0, named["text_starts"])[:, None], *others), named | {"all_states": states}


def _attend(module: Any, query: Tensor, key: Tensor, value: Tensor, _mask: None, **named: Any) -> tuple[Tensor, None]:
    """Stand for ``_ATTENTION`` in the trace. Tensors have the dimensions row, head, token and feature."""
    rows, heads, tokens, width = query.shape
    query, key, value = (tensor.transpose(1, 2).reshape(1, -1, heads * width) for tensor in (query, key, value))
    query_lengths = lengths = named["text_lengths"]
    if (states := named.get("all_states")) is not None:
        parts = (module.key, module.value) if hasattr(module, "key") else (module.k_lin, module.v_lin)
        key, value = (layer(states) for layer in parts)
        query_lengths = torch.ones_like(lengths)
    mixed = torch.onnx.ops.symbolic(
        f"{_DOMAIN}::AttendEach",
        (query, key, value, query_lengths, lengths),
        {"heads": heads, "scale": named["scaling"]},
        dtype=query.dtype,
        shape=query.shape,
        version=1,
    )
    return mixed.reshape(rows, tokens, heads * width), None
