"""Rewrites a model so that its inputs and outputs are tensors: the Open Inference Protocol has nothing else.

Converters of scikit-learn, LightGBM and CatBoost end a classifier with ``ZipMap``, which makes a dictionary of each
row's probabilities. Without it the output is the table that the dictionaries were made from, and the classes go
into the metadata. Other sequences, dictionaries and optional values are unpacked similarly.

What cannot be rewritten stays as it is; loading the model then fails with the reason.

Source: onnx/onnx ``docs/Operators.md``, ``docs/Operators-ml.md``.
"""

import json
from copy import deepcopy
from typing import TYPE_CHECKING, Final

from agent.logic.serving.onnx.editable_model import FLOAT, EditableModel, add_attribute, message, new_node, splice
from agent.logic.serving.onnx.graph import has_only_tensors

if TYPE_CHECKING:
    from onnx import GraphProto, NodeProto, TypeProto, ValueInfoProto

LABELS: Final = "labels"
"""Metadata key of the classes, which Triton's classification extension reads as well."""
LOCALE: Final = "C.UTF-8"
"""Knows upper and lower case of all letters. Small installations lack the usual ``en_US``, without which
``StringNormalizer`` does not load."""

_OPSET_IF_NONE: Final = 13
"""CatBoost's models use and import no operators but those of ``ai.onnx.ml``."""

_ANY: Final = 0
"""Size of a dimension that a request chooses."""

_Change = tuple[list["NodeProto"], list["ValueInfoProto"]]
"""The operators that replace the operator next to an input or output, and the tensors that replace that input or
output.
"""


def with_tensors_only(content: bytes) -> bytes:
    """Return the model with tensors as inputs and outputs; ``content`` itself if there is nothing to change."""
    notes: dict[str, str] = {}
    try:
        if has_only_tensors(content) and b"StringNormalizer" not in content:
            return content
        model = EditableModel(content)
        _rewrite(model.proto.graph, notes)
    except (LookupError, ValueError):
        return content
    if all(opset.domain for opset in model.proto.opset_import):
        model.proto.opset_import.add(version=_OPSET_IF_NONE)
    for key in sorted(notes.keys() - {prop.key for prop in model.proto.metadata_props}):
        model.proto.metadata_props.add(key=key, value=notes[key])
    return model.finish()


def _rewrite(graph: "GraphProto", notes: dict[str, str]) -> None:
    """Change the graph; adds to ``notes`` what clients must know."""
    producers = {name: at for at, node in enumerate(graph.node) for name in node.output}
    consumers = {name: at for at, node in enumerate(graph.node) for name in node.input}
    for node in graph.node:
        if node.op_type == "StringNormalizer":
            _set_locale(node)
    for info in graph.output:
        shape = info.type.tensor_type.shape.dim
        # onnxmltools writes this shape for the labels of any number of rows.
        if [dimension.dim_value for dimension in shape] == [1]:
            shape[0].Clear()
    nodes = {}
    for infos, beside, change in ((graph.input, consumers, _input), (graph.output, producers, _output)):
        tensors = {}
        for at, info in enumerate(infos):
            if not info.type.HasField("tensor_type"):
                place = beside[info.name]
                nodes[place], tensors[at] = change(info, graph.node[place], notes)
        splice(infos, tensors)
    splice(graph.node, nodes)


def _input(info: "ValueInfoProto", node: "NodeProto", notes: dict[str, str]) -> _Change:
    """Change an input: a dictionary to a table of its values, an optional tensor to one that must be given."""
    if info.type.HasField("optional_type"):  # since opset 18 their operators take tensors as well
        return [node], [message("ValueInfoProto", name=info.name, type=info.type.optional_type.elem_type)]
    if node.op_type != "DictVectorizer":
        raise LookupError("no known way to make this input a tensor")
    keys = _listed(node)
    notes[f"columns of {info.name}"] = json.dumps(keys, ensure_ascii=False)
    tensor = _tensor(info.name, _element(info.type.map_type.value_type), _ANY, len(keys))
    return [new_node("Identity", node.input, node.output)], [tensor]


def _output(info: "ValueInfoProto", node: "NodeProto", notes: dict[str, str]) -> _Change:
    """Change an output; one that lists several tensors becomes several outputs."""
    name, is_optional = info.name, info.type.HasField("optional_type")
    if node.op_type == "ZipMap":
        classes = _listed(node)
        key = f"{LABELS} of {name}" if LABELS in notes else LABELS
        notes[key] = json.dumps(classes, ensure_ascii=False)
        return [new_node("Identity", node.input, [name])], [_tensor(name, FLOAT, _ANY, len(classes))]
    element = _element((info.type.optional_type if is_optional else info.type.sequence_type).elem_type)
    if node.op_type == "SequenceConstruct":
        names = [f"{name}_{number}" for number in range(len(node.input))]
        copies = [new_node("Identity", [old], [new]) for old, new in zip(node.input, names, strict=True)]
        return copies, [_tensor(new, element) for new in names]
    packed = f"{name}_packed"
    renamed = deepcopy(node)
    renamed.output[:] = [packed if old == name else old for old in node.output]
    unpacking = (
        new_node("OptionalGetElement", [packed], [name])
        if is_optional
        else new_node("ConcatFromSequence", [packed], [name], axis=0, new_axis=1)
    )
    return [renamed, unpacking], [_tensor(name, element)]


def _set_locale(node: "NodeProto") -> None:
    """Let ``StringNormalizer`` work where English is not installed; other languages have rules of their own."""
    given = next((attribute for attribute in node.attribute if attribute.name == "locale"), None)
    if given is None:
        add_attribute(node, "locale", LOCALE.encode())
    elif given.s.startswith(b"en"):
        given.s = LOCALE.encode()


def _element(type_: "TypeProto") -> int:
    """Return the element type of a tensor's type."""
    if not type_.tensor_type.elem_type:
        raise LookupError("no known way to make a tensor of values that are no tensors")
    return type_.tensor_type.elem_type


def _listed(node: "NodeProto") -> list[str] | list[int]:
    """Return the classes or keys that an operator has as attribute."""
    names = [name.decode() for attribute in node.attribute for name in attribute.strings]
    return names or [number for attribute in node.attribute for number in attribute.ints]


def _tensor(name: str, element: int, *shape: int) -> "ValueInfoProto":
    """Return a tensor as input or output; without ``shape`` nothing is said of it."""
    info: ValueInfoProto = message("ValueInfoProto", name=name)
    info.type.tensor_type.elem_type = element
    for size in shape:
        info.type.tensor_type.shape.dim.add(dim_value=None if size == _ANY else size)
    return info
