"""Reads the graph of an ONNX file: operators, attributes and small constants, without the weights.

This serves to analyze a model, not to run it. Long lists are left out; a graph that cannot be read with
certainty raises ``Unreadable``.

Source: onnx/onnx ``onnx/onnx.proto``, which numbers the fields.
"""

import struct
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import islice
from math import prod
from typing import Final

from agent.foundation.frozen_struct import Struct
from agent.logic.serving.onnx.protobuf_wire_format import DecodeError, Kind, fields, integers, signed, within

NODES_MAX = 20_000
"""The largest published models have about ten thousand; each takes a tenth of a millisecond."""
NUMBERS_MAX = 64
"""Longest list whose values are kept: shapes, axes and scales have one for each dimension."""
FIELDS_MAX = 10_000
"""Most values of one field in a node, attribute or tensor."""

WITH_GRAPHS: Final = frozenset({"If", "Loop", "Scan", "SequenceMap"})
"""Operators with inner graphs, which may use any tensor of the main graph."""
_NODE, _INITIALIZER, _INPUT, _OUTPUT, _RAW_DATA = 1, 5, 11, 12, 9
"""Field numbers: the last of ``TensorProto``, the others of ``GraphProto``."""
_FORMS = {1: "f", 11: "d", 6: "i", 7: "q", 9: "?"}
"""``TensorProto.DataType``: FLOAT, DOUBLE, INT32, INT64, BOOL."""
_VALUES_IN = {"f": 4, "d": 10, "i": 5, "q": 7, "?": 5}
"""Fields of ``TensorProto`` that hold the values if ``raw_data`` does not."""

_ZEROS: Final[Mapping[int, int | float | str]] = {1: 0.0, 2: 0, 3: ""}
"""By ``AttributeProto.AttributeType``: FLOAT, INT, STRING."""
_Place = tuple[Kind, int, int]
"""Kind, start and end, as ``protobuf_wire_format.fields`` returns them."""
_Message = Mapping[int, list[_Place]]
_NONE: Final[list[_Place]] = []
_LIST: Final[_Place] = (Kind.NUMBER, 0, 7)


class Unreadable(ValueError):
    """The graph cannot be read; the text says why."""


class Constant(Struct):
    """A tensor that is part of the model."""

    shape: tuple[int, ...]
    numbers: tuple[int | float, ...] | None
    """Values in row-major order; None for more than ``NUMBERS_MAX`` or another datatype."""
    datatype: int
    """``TensorProto.DataType``; 0: missing."""


Attribute = int | float | str | tuple[int, ...] | tuple[float, ...] | Constant | None
"""None: a graph, a long list, or a kind that is not needed here."""


class Node(Struct):
    """One use of an operator."""

    operator: str
    domain: str
    """Empty for ONNX's own operators."""
    inputs: tuple[str, ...]
    """An empty name is an omitted optional input."""
    outputs: tuple[str, ...]
    attributes: dict[str, Attribute]


@dataclass(slots=True)
class Graph:
    """A model's main graph."""

    opset: int = 0
    """Version of ONNX's own operators; 0: missing."""
    functions: set[tuple[str, str]] = field(default_factory=set)
    """Domain and name of each operator that the model itself defines."""
    constants: dict[str, Constant] = field(default_factory=dict)
    nodes: list[Node] = field(default_factory=list)
    outputs: list[str] = field(default_factory=list)


def read_graph(content: bytes | bytearray | memoryview) -> Graph:
    """Read the main graph of a model.

    Raises:
        Unreadable: too large, or ambiguous: parsers would read it differently.
    """
    view = memoryview(content)
    try:
        model = _message(view, 0, len(view))
        graph = Graph(opset=_opset(view, model))
        for _, begin, end in model.get(25, _NONE):
            function = _message(view, begin, end)
            graph.functions.add((_domain(view, function, 10), _text(view, function, 1)))
        if len(model.get(7, _NONE)) != 1:
            raise Unreadable(f"the file has {len(model.get(7, _NONE))} graphs")
        _, begin, end = model[7][0]
        _read(view, begin, end, graph)
    except DecodeError as error:
        raise Unreadable(str(error)) from None
    except (LookupError, struct.error):
        raise Unreadable("a number in the graph is missing") from None
    return graph


def has_only_tensors(content: bytes) -> bool:
    """Whether all inputs and outputs of a model are tensors.

    Raises:
        DecodeError: it is no protobuf message.
    """
    return all(
        [tensor for type_ in within(graph[at:stop], 2) for tensor in within(type_, 1)]
        for graph in within(memoryview(content), 7)
        for number, kind, at, stop in fields(graph, 0, len(graph))
        if number in (_INPUT, _OUTPUT) and kind is Kind.BYTES
    )


def _opset(view: memoryview, model: _Message) -> int:
    """Return the version of ONNX's operators; 0 if missing. Some converters write it twice."""
    found = [_message(view, begin, end) for _, begin, end in model.get(8, _NONE)]
    versions = {tuple(_integers(view, opset.get(2, _NONE))) for opset in found if not _domain(view, opset, 1)}
    if len(versions) > 1 or any(len(version) != 1 for version in versions):
        raise Unreadable("the file names several versions of ONNX's operators")
    return versions.pop()[0] if versions else 0


def _read(view: memoryview, begin: int, end: int, graph: Graph) -> None:
    for number, kind, at, stop in fields(view, begin, end):
        if number == _NODE and kind is Kind.BYTES:
            if len(graph.nodes) >= NODES_MAX:
                raise Unreadable(f"the graph has more than {NODES_MAX} operators")
            graph.nodes.append(_node(view, _message(view, at, stop)))
        elif number == _INITIALIZER and kind is Kind.BYTES:
            tensor = _message(view, at, stop)
            graph.constants[_text(view, tensor, 8)] = _constant(view, tensor)
        elif number == _OUTPUT and kind is Kind.BYTES:
            graph.outputs.append(_text(view, _message(view, at, stop), 1))


def _node(view: memoryview, node: _Message) -> Node:
    attributes = {}
    for _, begin, end in node.get(5, _NONE):
        attribute = _message(view, begin, end)
        attributes[_text(view, attribute, 1)] = _value(view, attribute)
    return Node(
        operator=_text(view, node, 4),
        domain=_domain(view, node, 7),
        inputs=tuple(_decoded(view, place) for place in node.get(1, _NONE)),
        outputs=tuple(_decoded(view, place) for place in node.get(2, _NONE)),
        attributes=attributes,
    )


def _value(view: memoryview, attribute: _Message) -> Attribute:
    """Return the value of an attribute; fields 1, 13 and 20 are its name, doc string and type."""
    held = attribute.keys() - {1, 13, 20}
    if not held:  # zeros and empty lists may be omitted
        return _ZEROS.get(_integers(view, attribute.get(20, _NONE)[-1:] or [_LIST])[0], ())
    places = attribute[min(held)]
    found: Attribute = None
    match sorted(held):
        case [2]:
            found = _floats(view, places[-1:])[0]
        case [3]:
            found = _integers(view, places[-1:])[0]
        case [4]:
            found = _text(view, attribute, 4)
        case [5] if len(places) == 1:
            found = _constant(view, _message(view, *places[0][1:]))
        case [7]:
            found = tuple(_floats(view, places))
        case [8]:
            found = tuple(_integers(view, places))
        case _:
            pass
    return None if isinstance(found, tuple) and len(found) > NUMBERS_MAX else found


def _constant(view: memoryview, tensor: _Message) -> Constant:
    shape = _integers(view, tensor.get(1, _NONE))
    if len(shape) > NUMBERS_MAX:
        raise Unreadable(f"a tensor has more than {NUMBERS_MAX} dimensions")
    count = prod(shape)
    kinds = _integers(view, tensor.get(2, _NONE)[-1:])
    form = _FORMS.get(kinds[0]) if len(kinds) == 1 else None
    is_small = form is not None and 0 <= count <= NUMBERS_MAX
    return Constant(
        tuple(shape), _numbers(view, tensor, form, count) if form and is_small else None, kinds[0] if kinds else 0
    )


def _numbers(view: memoryview, tensor: _Message, form: str, count: int) -> tuple[int | float, ...] | None:
    """Return the values of a small tensor; None if their number does not match the shape."""
    if _RAW_DATA in tensor:
        _, at, stop = tensor[_RAW_DATA][-1]
        packed = struct.Struct(f"<{count}{form}")
        return packed.unpack(view[at:stop]) if stop - at == packed.size else None
    places = tensor.get(_VALUES_IN[form], _NONE)
    found = _integers(view, places) if form in "iq?" else _floats(view, places, form)
    return tuple(found) if len(found) == count else None


def _message(view: memoryview, begin: int, end: int) -> _Message:
    found: dict[int, list[_Place]] = {}
    for number, kind, at, stop in fields(view, begin, end):
        places = found.setdefault(number, [])
        if len(places) >= FIELDS_MAX:
            raise Unreadable(f"a part of the graph has more than {FIELDS_MAX} values of one kind")
        places.append((kind, at, stop))
    return found


def _integers(view: memoryview, places: list[_Place]) -> list[int]:
    """Read integers, packed or not; stops soon after ``NUMBERS_MAX``."""
    found: list[int] = []
    for kind, at, stop in places:
        if kind is Kind.NUMBER:
            found.append(signed(stop))
        else:
            found += islice(integers(view, at, stop), max(0, NUMBERS_MAX + 1 - len(found)))
    return found


def _floats(view: memoryview, places: list[_Place], form: str = "f") -> list[float]:
    """Read floats, like ``_integers``."""
    size = struct.calcsize(form)
    found: list[float] = []
    for kind, at, stop in places:
        if kind is Kind.NUMBER or (stop - at) % size:
            raise DecodeError("a number is cut off")
        last = min(stop, at + size * (NUMBERS_MAX + 1))
        found += [struct.unpack_from(f"<{form}", view, place)[0] for place in range(at, last, size)]
    return found


def _text(view: memoryview, message: _Message, number: int) -> str:
    """Return a string field; the last occurrence counts, as in protobuf's parsers."""
    places = message.get(number)
    return _decoded(view, places[-1]) if places else ""


def _decoded(view: memoryview, place: _Place) -> str:
    kind, at, stop = place
    if kind is not Kind.BYTES:
        raise DecodeError("a text is a number")
    return bytes(view[at:stop]).decode("utf-8", "surrogateescape")


def _domain(view: memoryview, message: _Message, number: int) -> str:
    """Return the domain; empty for ONNX's own operators, which have two names."""
    name = _text(view, message, number)
    return "" if name == "ai.onnx" else name
