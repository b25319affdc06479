"""Lets a language model's attention compute in float16, because ``GroupQueryAttention`` on CUDA takes no float32.

Published models have float32 there, which is faster on the CPU. Only attention and its cache change: everything else
keeps its range and precision, and the cache takes half the memory.

Sources: microsoft/onnxruntime ``docs/ContribOperators.md``, ``onnxruntime/contrib_ops/cuda/bert/group_query_attention.cc``;
onnx/onnx ``onnx/onnx.proto``.
"""

from typing import Final

from agent.serving.onnx_protobuf_messages import (
    FLOAT,
    GRAPH,
    INPUT,
    NODE,
    NODE_INPUT,
    NODE_OUTPUT,
    OPERATOR,
    OUTPUT,
    Message,
    Value,
    encode,
    encode_node,
    parse,
    parse_graph,
    text,
    texts,
)

ATTENTION: Final = "GroupQueryAttention"

_VALUE_INFO = 13
"""Field number of ``GraphProto``."""
_HALF = 10
"""``TensorProto.DataType``."""
_PAST, _PRESENT = slice(3, 5), slice(1, 3)
"""Inputs and outputs of attention that are its cache."""
_LIKE_QUERY: Final = (0, 1, 2, 7, 8, 10, 11)
"""Inputs of attention that have the type of the first one."""


def with_half_attention(content: bytes) -> bytes:
    """Return the model with attention in float16; ``content`` itself if it has none in float32.

    Raises:
        DecodeError: it is no ONNX model.
    """
    model = parse(content)
    place, graph = parse_graph(model)
    floats = {text(v, 1) for number, v in graph if number == INPUT and _type(v) == FLOAT}
    new: Message = []
    caches, halves = set[str](), set[str]()
    for number, value in graph:
        if number != NODE or text(value, OPERATOR) != ATTENTION:
            new.append((number, value))
            continue
        inputs, outputs = texts(value, NODE_INPUT), texts(value, NODE_OUTPUT)
        if not floats.issuperset(inputs[_PAST]):
            return content
        caches.update(inputs[_PAST], outputs[_PRESENT])
        for at in _LIKE_QUERY:
            if at < len(inputs) and inputs[at]:
                half = f"{inputs[at]}/half"
                if half not in halves:  # layers share the tables of positions
                    new.append((NODE, encode_node("Cast", [inputs[at]], [half], to=_HALF)))
                halves.add(half)
                inputs[at] = half
        output, outputs[0] = outputs[0], f"{outputs[0]}/half"
        node: Message = [(NODE_INPUT, one.encode()) for one in inputs]
        node += [(NODE_OUTPUT, one.encode()) for one in outputs]
        node += [part for part in parse(value) if part[0] not in (NODE_INPUT, NODE_OUTPUT)]
        new += [(NODE, encode(node)), (NODE, encode_node("Cast", outputs[:1], [output], to=FLOAT))]
    if not caches:
        return content
    for at, (number, value) in enumerate(new):
        if number in (INPUT, OUTPUT, _VALUE_INFO) and text(value, 1) in caches:
            new[at] = number, _as_half(value)
    model[place] = GRAPH, encode(new)
    return encode(model)


def _tensor(info: Value) -> Message:
    """Return datatype and shape of an input or output; empty if it is no tensor."""
    kinds = [value for number, value in parse(info) if number == 2]  # noqa: PLR2004 - its type
    return [part for kind in kinds for number, v in parse(kind) if number == 1 for part in parse(v)]


def _type(info: Value) -> Value | None:
    return dict(_tensor(info)).get(1)


def _as_half(info: Value) -> bytes:
    """Return an input or output with another datatype."""
    tensor = [(1, _HALF), *(part for part in _tensor(info) if part[0] != 1)]
    return encode([(1, text(info, 1).encode()), (2, encode([(1, encode(tensor))]))])
