"""Builds the ONNX graph of a model of tables. It computes in float64, as the libraries do before they round."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import onnx
import onnxruntime
from onnx import TensorProto, compose, helper, numpy_helper

from agent.features.tables.workers.columns import INPUT, TEXT_INPUT, TableColumn, codes_of
from agent.foundation.errors import UsageError
from agent.logic.bundles.cell_values import OTHERS
from agent.logic.bundles.column_kinds import column_name
from agent.logic.serving.named.model_names import Term

ML = "ai.onnx.ml"
IR_VERSION: Final = 10
OPSETS: Final = {"": 21, ML: 4, "com.microsoft": 1}


@dataclass(frozen=True, slots=True)
class Feature:
    """A column between two steps. If it comes from one column of the input, that is ``scale * feature + offset``."""

    column: TableColumn | None = None
    is_raw: bool = False
    scale: float = 1.0
    offset: float = 0.0

    def mark(self, values: Iterable[float]) -> None:
        """Have the conversion compared at these values."""
        if self.column is not None:
            self.column.landmarks += (self.scale * float(value) + self.offset for value in values)


@dataclass(frozen=True, slots=True)
class Table:
    """A tensor of float64 with a row for each example."""

    tensor: str
    features: Sequence[Feature]

    def read(self) -> str:
        """Return the tensor, and note that the model computes with its columns."""
        for feature in self.features:
            if feature.column is not None:
                feature.column.is_read = feature.column.is_read_as_number = True
        return self.tensor


@dataclass(frozen=True, slots=True)
class Scores:
    """The end of a graph."""

    tensor: str
    """The values, or the probabilities of all classes; empty for a classifier that has none."""
    is_classifier: bool
    original: Callable[[Any], Any] | None = None
    """Computes the same for a data frame, if the library's model has no scikit-learn interface."""
    chosen: str = ""
    """The class's number, unless that is always the most probable one."""


class Graph:
    """Its methods take and return the names of tensors."""

    def __init__(self, *, is_float64: bool = False) -> None:
        self.is_float64 = is_float64
        """Whether the answers keep the digits of float64."""
        self._nodes: list[onnx.NodeProto] = []
        self._constants: list[onnx.TensorProto] = []
        self.remarks: list[str] = []
        """Choices that the user should know of."""
        self.rounding_steps: list[str] = []
        """The transformers and regressors that ONNX Runtime computes in float32."""
        self.texts: dict[str, tuple[Term, ...]] = {}
        """The inputs beside ``INPUT``: one for each vectorizer."""

    def add(self, operator: str, *operands: Any, **attributes: Any) -> str:
        """Append an operator; an operand that is no name becomes a constant."""
        name = f"step{len(self._nodes)}"
        inputs = [given if isinstance(given, str) else self._constant(given) for given in operands]
        arrays: dict[str, Any] = {
            key: numpy_helper.from_array(value) for key, value in attributes.items() if isinstance(value, np.ndarray)
        }
        self._nodes.append(helper.make_node(operator, inputs, [name], **attributes | arrays))
        return name

    def _constant(self, value: Any) -> str:
        self._constants.append(numpy_helper.from_array(np.asarray(value), f"constant{len(self._constants)}"))
        return str(self._constants[-1].name)

    def cast(self, tensor: str, element: int = TensorProto.DOUBLE) -> str:
        """Convert the elements."""
        return self.add("Cast", tensor, to=element)

    def select(self, table: Table, places: Iterable[int]) -> Table:
        """Take some columns."""
        chosen = np.array([*places], np.int64)
        return Table(self.add("Gather", table.tensor, chosen, axis=1), [table.features[at] for at in chosen.tolist()])

    def join(self, tables: Sequence[Table]) -> Table:
        """Put tables side by side."""
        tensor = self.add("Concat", *(table.tensor for table in tables), axis=1)
        return Table(tensor, [feature for table in tables for feature in table.features])

    def look_up(self, table: Table, at: int, categories: dict[str, Any], dtype: Any, rows: Any) -> Table:
        """Replace each category of a column by its row of ``rows``. Other values make the run fail."""
        feature = table.features[at]
        names = [*categories]
        if feature.is_raw and (column := feature.column) is not None:
            if column.categories and [*column.categories] != names:
                raise UsageError(f"two steps accept different categories of {column.name!r}")
            column.categories = categories
            column.dtype = dtype
            column.is_read = True
        missing, unseen = (names.index(name) if name in categories else len(names) for name in ("", OTHERS))
        cells = self.add("Gather", table.tensor, at, axis=1)
        places = self.add(
            "LabelEncoder",
            cells,
            domain=ML,
            keys_tensor=np.array(codes_of(categories), float),
            values_tensor=np.arange(len(names)),
            default_tensor=np.array([unseen]),
        )
        places = self.add("Where", self.add("IsNaN", cells), missing, places)
        return Table(self.add("Gather", np.array(rows, float), places), [Feature()] * len(rows[0]))

    def text_input(self, column: TableColumn, steps: tuple[str, ...]) -> str:
        """Add an input that has the column's texts after these ``TEXT_STEPS``."""
        name = TEXT_INPUT.format(len(self.texts))
        self.texts[name] = (Term(column_name(column.name), text_steps=steps),)
        return name

    def as_body(self, name: str, result: str, width: int) -> onnx.GraphProto:
        """Return it as the body of a ``Scan``, whose ``INPUT`` is one text."""
        text = helper.make_tensor_value_info(INPUT, TensorProto.STRING, [1])
        numbers = helper.make_tensor_value_info(result, TensorProto.DOUBLE, [width])
        body = helper.make_graph(self._nodes, name, [text], [numbers], self._constants)
        return compose.add_prefix_graph(body, f"{name}/")

    def include(self, model: onnx.ModelProto, tensor: str) -> list[str]:
        """Append a converter's model with one input, and return its outputs."""
        graph = compose.add_prefix_graph(model.graph, f"part{len(self._nodes)}/")
        element = graph.input[0].type.tensor_type.elem_type
        self._nodes += [helper.make_node("Cast", [tensor], [graph.input[0].name], to=element), *graph.node]
        self._constants += graph.initializer
        return [output.name for output in graph.output]

    def model(self, width: int, outputs: Sequence[tuple[str, str, int, Sequence[int]]]) -> onnx.ModelProto:
        """Return the model; each output has a name, a tensor, an element type and the shape of a row."""
        ends = [helper.make_node("Cast", [tensor], [name], to=element) for name, tensor, element, _ in outputs]
        graph = helper.make_graph(
            [*self._nodes, *ends],
            "table",
            [
                helper.make_tensor_value_info(INPUT, TensorProto.DOUBLE, ["n", width]),
                *(helper.make_tensor_value_info(name, TensorProto.STRING, ["n", 1]) for name in self.texts),
            ],
            [helper.make_tensor_value_info(name, element, ["n", *shape]) for name, _, element, shape in outputs],
            self._constants,
        )
        opsets = [helper.make_opsetid(*opset) for opset in OPSETS.items()]
        return helper.make_model(graph, ir_version=IR_VERSION, opset_imports=opsets)


def session_of(content: bytes) -> Any:
    """Load a model into ONNX Runtime."""
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    options.log_severity_level = 4
    return onnxruntime.InferenceSession(content, options, providers=["CPUExecutionProvider"])
