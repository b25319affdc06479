"""Collects the nodes of an ONNX graph, and writes its weights to an external data file.

A site computes in float32. What is stored in 16 bits becomes float32 once, when ONNX Runtime loads the graph and folds
its constants.

Source: ONNX Runtime ``docs/ContribOperators.md``: ``MatMulNBits``, ``GatherBlockQuantized``, ``FusedMatMul``.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, BinaryIO, Final

import numpy as np
from onnx import TensorProto, helper

from agent.features.language.workers.convert.decoder_shape import Array
from agent.features.language.workers.convert.weight_rounding import NIBBLE, packed, rounded

DATA: Final = "model.onnx.data"
CONTRIB: Final = "com.microsoft"
ACCURACY: Final = 4
"""Numbers are multiplied in 8 bits."""
_OF_CONTRIB: Final = frozenset(
    {"FusedMatMul", "GatherBlockQuantized", "GroupQueryAttention", "MatMulNBits", "SkipSimplifiedLayerNormalization"}
)


@dataclass(frozen=True, slots=True)
class Matrix:
    """A matrix in the graph."""

    tensors: list[str]
    """Its levels, scales and any zero points; or only its values."""
    rows: int
    columns: int
    bits: int
    block: int
    """0: it has no levels."""


class GraphWriter:
    """Nodes and initializers."""

    def __init__(self, data: BinaryIO) -> None:
        """``data`` will be the file ``DATA``."""
        self._data = data
        self.nodes: list[Any] = []
        self.initializers: list[Any] = []

    def node(self, operator: str, inputs: Sequence[str], *outputs: str, **attributes: Any) -> str:
        """Add an operator; return its first output."""
        domain = CONTRIB if operator in _OF_CONTRIB else ""
        self.nodes.append(helper.make_node(operator, inputs, outputs, domain=domain, **attributes))
        return outputs[0]

    def constant(self, name: str, value: Array) -> str:
        """Add a small tensor to the graph itself."""
        kind = helper.np_dtype_to_tensor_dtype(value.dtype)
        self.initializers.append(helper.make_tensor(name, kind, value.shape, value.tobytes(), raw=True))
        return name

    def tensor(self, name: str, value: Array) -> str:
        """Write a tensor to the external data file."""
        kind = helper.np_dtype_to_tensor_dtype(value.dtype)
        return self.external(name, kind, value.shape, value.tobytes())

    def external(self, name: str, kind: int, shape: Sequence[int], content: bytes) -> str:
        """Write a tensor of any ONNX type to the external data file."""
        made = TensorProto(name=name, dims=shape, data_location=TensorProto.EXTERNAL)
        made.data_type = kind
        self._data.write(bytes(-self._data.tell() % 64))
        places = {"location": DATA, "offset": self._data.tell(), "length": len(content)}
        for key, place in places.items():
            made.external_data.add(key=key, value=str(place))
        self._data.write(content)
        self.initializers.append(made)
        return name

    def floats(self, name: str, value: Array) -> str:
        """Write a tensor of float16 or float32, which has this name as float32."""
        if value.dtype == np.float32:
            return self.tensor(name, value)
        return self.node("Cast", [self.tensor(f"{name}.half", value)], name, to=TensorProto.FLOAT)

    def times(self, x: str, factor: float | Array, name: str) -> str:
        """Multiply by a number, or by one for each row."""
        constant = self.constant(f"{name}.factor", np.array(factor, np.float32))
        return self.node("Mul", [x, constant], name)

    def matrix(self, name: str, values: Array, bits: int, factors: Array | None = None) -> Matrix:
        """Round a matrix and add it. Each row is multiplied by one of ``factors`` after that."""
        found = rounded(values, bits)
        floats = self.floats(f"{name}.floats", found.levels if found.scales is None else found.scales)
        if factors is not None:
            floats = self.times(floats, factors[:, None], f"{name}.scaled")
        rows, columns = values.shape
        if found.scales is None:
            return Matrix([floats], rows, columns, bits, 0)
        levels = packed(found.levels) if bits == NIBBLE else found.levels
        tensors = [self.tensor(f"{name}.levels", levels), floats]
        if found.zeros is not None:
            tensors.append(self.tensor(f"{name}.zeros", packed(found.zeros)))
        return Matrix(tensors, rows, columns, bits, found.levels.shape[-1])

    def rows_of(self, matrix: Matrix, numbers: str, name: str) -> str:
        """Look up rows of a matrix."""
        levels, *others = matrix.tensors
        if not matrix.block:
            return self.node("Gather", [levels, numbers], name)
        flat = self.constant(f"{name}.shape", np.array([matrix.rows, -1]))
        return self.node(
            "GatherBlockQuantized",
            [self.node("Reshape", [levels, flat], f"{name}.table"), numbers, *others],
            name,
            bits=matrix.bits,
            block_size=matrix.block,
            gather_axis=0,
            quantize_axis=1,
        )

    def product(self, x: str, matrix: Matrix, name: str) -> str:
        """Multiply by a matrix."""
        if not matrix.block:
            return self.node("FusedMatMul", [x, *matrix.tensors], name, transB=1)
        return self.node(
            "MatMulNBits",
            [x, *matrix.tensors],
            name,
            K=matrix.columns,
            N=matrix.rows,
            bits=matrix.bits,
            block_size=matrix.block,
            accuracy_level=ACCURACY,
        )
