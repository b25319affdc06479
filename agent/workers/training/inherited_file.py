"""Gives an exported model the contract of the version that it replaces.

For tensors, operators around the trained graph do that. The result is a plain ONNX model, which every release serves
and collects like the version before it.
"""

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
import onnx
import orjson
from onnx import TensorProto, compose, helper, numpy_helper

from agent.foundation.errors import UsageError
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.inheritance.contract import CLASS, CLASS_INDEX, LOGITS, NUMBER, SHARE, Contract, Tensor
from agent.logic.serving.inheritance.rows import inherited_names
from agent.logic.serving.inheritance.tensors import INHERITED_NOTE, Source, sources_of
from agent.logic.serving.model_signature import FREE
from agent.logic.serving.named.answers import whole_number
from agent.logic.serving.named.model_names import NOTE, ModelNames, Term
from agent.logic.serving.onnx.metadata_props import encoded_notes
from agent.wire.data_report import ColumnInfo
from agent.workers.training.column_notations import add_notations

PREFIX: Final = "trained/"
PROBABILITY_MIN: Final = 1e-37
"""Keeps logits finite, because JSON has no infinity."""


def published_parts(
    content: bytes, names: ModelNames, contract: Contract, columns: Sequence[ColumnInfo] = ()
) -> list[bytes]:
    """Return the parts of the file to publish; ``content``: the trained model without its note.

    ``columns`` are those that the sites have reported.
    """
    if contract.inputs:
        try:
            return [_Wrapper(content, names, contract).file()]
        except UsageError as error:
            print(f"the model does not keep the served version's tensors: {error}")  # noqa: T201 - into the job's log
    elif contract.arguments or contract.optional:
        names, _ = inherited_names(contract, names)
    return [content, encoded_notes({NOTE: add_notations(names, columns).written()})]


def unwrapped(content: bytes) -> bytes:
    """Take those operators off again, as the graph's ``doc_string`` says."""
    model = onnx.load_from_string(content)
    graph = model.graph
    kept = orjson.loads(model.graph.doc_string)
    ends = onnx.GraphProto.FromString(bytes.fromhex(kept["ends"]))
    nodes = [
        *(helper.make_node("Identity", [end.name], [PREFIX + end.name]) for end in ends.input),
        *graph.node[slice(*kept["nodes"])],
        *(helper.make_node("Identity", [PREFIX + end.name], [end.name]) for end in ends.output),
    ]
    graph.CopyFrom(helper.make_graph(nodes, graph.name, ends.input, ends.output, graph.initializer))
    helper.set_model_props(model, {NOTE: kept["names"]})
    return bytes(model.SerializeToString())


class _Wrapper:
    """Builds the graph. Its methods take and return the names of tensors."""

    def __init__(self, content: bytes, names: ModelNames, contract: Contract) -> None:
        self._sources = sources_of(contract, names)
        self._names = names
        self._contract = contract
        self._model = onnx.load_from_string(content)
        self._nodes = list[onnx.NodeProto]()
        own = (name for source in self._sources for name in source.classes)
        self._classes = [*dict.fromkeys((*contract.classes, *own))]
        """New classes come last, so that the others keep their places."""

    def file(self) -> bytes:
        """Return the whole model; raises ``UsageError`` if an output has another size than the served one."""
        graph = self._model.graph
        contract = self._contract
        ends = onnx.GraphProto(input=graph.input, output=graph.output)
        compose.add_prefix_graph(graph, PREFIX, inplace=True)
        tables = [self._table(tensor.name, len(tensor.columns), TensorProto.DOUBLE) for tensor in contract.inputs]
        cells = self._add("Concat", *tables, axis=1)
        for end in ends.input:
            element = end.type.tensor_type.elem_type
            values = self._terms(cells, self._names.terms[end.name])
            values = values if element in (TensorProto.FLOAT, TensorProto.DOUBLE) else self._add("Round", values)
            self._finish(values, PREFIX + end.name, element, [-1, *_row_sizes(end)])
        trained = len(self._nodes), len(self._nodes) + len(graph.node)
        self._nodes += graph.node
        pairs = zip(contract.outputs, self._sources, strict=True)
        outputs = [self._output(tensor, source, graph.output[source.output]) for tensor, source in pairs]
        inputs = [_declared(tensor, tensor.shape) for tensor in contract.inputs]
        kept = orjson.dumps({"ends": ends.SerializeToString().hex(), "nodes": trained, "names": self._names.written()})
        graph.CopyFrom(helper.make_graph(self._nodes, graph.name, inputs, outputs, graph.initializer, kept.decode()))
        labels = {"labels": orjson.dumps(self._classes).decode()} if contract.classes else {}
        helper.set_model_props(self._model, {INHERITED_NOTE: "1", **labels})
        return bytes(self._model.SerializeToString(deterministic=True))

    def _terms(self, cells: str, terms: Sequence[Term]) -> str:
        """Compute what ``Term.value`` does."""
        places = {name: at for at, name in enumerate(self._contract.columns)}
        chosen = self._add("Gather", cells, [places.get(term.column, 0) for term in terms], axis=1)
        if all(term == Term(term.column) and term.column for term in terms):
            return chosen
        scales, offsets, missing = np.array([(term.scale, term.offset, term.missing) for term in terms], float).T
        values = self._add("Add", self._add("Mul", chosen, scales), offsets)
        values = self._add("Where", self._add("IsNaN", chosen), missing, values)
        return self._add("Where", [bool(term.column) for term in terms], values, offsets)

    def _output(self, tensor: Tensor, source: Source, end: onnx.ValueInfoProto) -> onnx.ValueInfoProto:
        width = int(np.prod(_row_sizes(end)))
        row_shape = tensor.row_shape
        shape = tensor.shape
        if source.meaning in (CLASS, NUMBER) or not source.classes:
            if width != np.prod(row_shape):
                raise UsageError(f"predict gives {width} numbers a row for {tensor.name!r}, which has {row_shape}")
        else:
            row_shape, shape = ([self._widened(size) for size in sizes] for sizes in (row_shape, shape))
        values = end.name
        if source.classes:
            values = self._of_classes(self._table(values, width, TensorProto.FLOAT), width, tensor, source)
        elif source.meaning == NUMBER:
            values = self._add("Mul", self._table(values, 1, TensorProto.DOUBLE), float(source.scale))
            values = self._add("Add", values, float(source.offset))
        has_rows = self._contract.takes_batches and row_shape[:1] == [1]
        self._finish(values, tensor.name, _element(tensor), [-1, *row_shape[1:]] if has_rows else row_shape)
        return _declared(tensor, shape if len(shape) == len(row_shape) else None)

    def _widened(self, size: int) -> int:
        return len(self._classes) if size == len(self._contract.classes) > 1 else size

    def _of_classes(self, values: str, width: int, tensor: Tensor, source: Source) -> str:
        if source.meaning == LOGITS:
            activation = "Sigmoid" if width == 1 else "Softmax"
            values = self._add(activation, values)
        if width == 1 and source.meaning != CLASS:
            complement = self._add("Sub", np.float32(1), values)
            values = self._add("Concat", complement, values, axis=1)
        if tensor.meaning in (CLASS, CLASS_INDEX):
            return self._add_best_class(values, tensor, source)

        wanted = self._classes[1:] if tensor.meaning == SHARE else self._classes
        columns = [source.classes.index(name) for name in wanted]
        values = self._add("Gather", values, columns, axis=1)
        if tensor.meaning == LOGITS:
            values = self._add("Max", values, np.float32(PROBABILITY_MIN))
            values = self._add("Log", values)
        return values

    def _add_best_class(self, values: str, tensor: Tensor, source: Source) -> str:
        """Give the most probable class as the tensor has it: by its index, as a text or as a number."""
        best = values
        if source.meaning != CLASS:
            best = self._add("ArgMax", values, axis=1)
        spellings: list[Any]
        if tensor.meaning == CLASS_INDEX:
            spellings = [self._classes.index(name) for name in source.classes]
        elif tensor.datatype == "BYTES":
            spellings = [str(name) for name in source.classes]
        else:
            spellings = [whole_number(name) for name in source.classes]
        best = self._add("Cast", best, to=TensorProto.INT64)
        return self._add("Gather", spellings, best)

    def _table(self, values: str, width: int, element: int) -> str:
        return self._add("Reshape", self._add("Cast", values, to=element), [-1, width])

    def _finish(self, values: str, name: str, element: int, shape: Sequence[int]) -> None:
        self._add("Reshape", self._add("Cast", values, to=element), np.array(shape, np.int64))
        self._nodes[-1].output[0] = name

    def _add(self, operator: str, *operands: Any, **attributes: Any) -> str:
        """Append an operator; an operand that is no name becomes a constant."""
        inputs = [
            given if isinstance(given, str) else self._add("Constant", value=numpy_helper.from_array(np.array(given)))
            for given in operands
        ]
        name = f"inherited/{len(self._nodes)}"
        self._nodes.append(helper.make_node(operator, inputs, [name], **attributes))
        return name


def _row_sizes(end: onnx.ValueInfoProto) -> list[int]:
    return [size.dim_value for size in end.type.tensor_type.shape.dim[1:]]


def _element(tensor: Tensor) -> int:
    return int(TensorProto.DataType.Value(DATATYPES[tensor.datatype].onnx.upper()))


def _declared(tensor: Tensor, shape: Sequence[int] | None) -> onnx.ValueInfoProto:
    if shape is None:
        return helper.make_tensor_value_info(tensor.name, _element(tensor), None)
    sizes: list[int | str | None] = []
    for axis, size in enumerate(shape):
        if size != FREE:
            sizes.append(size)
        elif axis == 0:
            sizes.append("n")
        else:
            sizes.append(None)
    return helper.make_tensor_value_info(tensor.name, _element(tensor), sizes)
