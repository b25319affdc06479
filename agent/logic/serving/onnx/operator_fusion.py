"""Joins operators that ONNX Runtime runs one by one on the CPU; the results stay the same up to rounding.

Exporters write some functions as several operators on numbers. Each of them reads and writes a whole tensor, and models
for pictures spend as long on that as on their convolutions. ONNX Runtime does the following as a part of the
convolution before, or at least without changing the order of the values in memory:

- ``clip(x + 3, 0, 6) / 6`` as ``HardSigmoid``, and with that ``x * clip(x + 3, 0, 6) / 6`` ("hard swish"),
- ``x * a + b`` with two numbers as ``BatchNormalization``,
- ``x + x * h`` as ``x * (h + 1)``, where ``h`` has one value for each channel of a picture.

Only float32 is fused: other types would need other constants, and ONNX Runtime may lack the new operators for them.

Sources: onnx/onnx ``docs/Operators.md``; microsoft/onnxruntime
``onnxruntime/core/optimizer/conv_bn_fusion.cc`` and ``nchwc_transformer.cc``.
"""

import struct
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Final

from agent.logic.serving.onnx.editable_model import FLOAT, EditableModel, message, new_node, splice
from agent.logic.serving.onnx.graph import WITH_GRAPHS, Constant, Graph, Node, read_graph

if TYPE_CHECKING:
    from onnx import NodeProto

BYTES_MAX: Final = 256 << 20
"""Larger models are not copied for this: they spend their time on matrices."""
CHANNELS_MAX: Final = 1 << 16
"""Far more than any convolution has. A file may claim any number, and new constants get that length."""
OPSETS: Final = range(9, 27)
"""Versions of ONNX in which the new operators mean the same."""

_KEEP_CHANNELS = frozenset({"Add", "Clip", "Div", "GlobalAveragePool", "HardSigmoid", "Mul", "Relu", "Sigmoid"})


def with_fused_operators(content: bytes) -> bytes:
    """Return the model with fewer operators; ``content`` itself if there is nothing to join."""
    if len(content) > BYTES_MAX or b"Conv" not in content:
        return content
    try:
        graph = read_graph(content)
        if graph.opset not in OPSETS or any(node.operator in WITH_GRAPHS for node in graph.nodes):
            return content
        if not (new := _Fusion(graph).new):
            return content
        model = EditableModel(content)
    except (LookupError, ValueError):  # no model, or it has names that are no UTF-8
        return content
    splice(model.proto.graph.node, new)
    return model.finish()


class _Fusion:
    """Finds what to join in one graph."""

    def __init__(self, graph: Graph) -> None:
        self._nodes = graph.nodes
        self._constants = graph.constants | {
            node.outputs[0]: value
            for node in graph.nodes
            if node.operator == "Constant" and isinstance(value := node.attributes.get("value"), Constant)
        }
        every = chain(graph.outputs, *(node.inputs for node in graph.nodes))
        self._uses = Counter(every)
        self._consumers = {name: at for at, node in enumerate(graph.nodes) for name in node.inputs}
        self._producers = {name: at for at, node in enumerate(graph.nodes) for name in node.outputs}
        self.new: dict[int, list[NodeProto]] = {}
        """What takes the place of each operator that is joined with others."""
        for at, node in enumerate(graph.nodes):
            if node.operator == "Add" and not node.domain:
                self._join_hard_sigmoid(at)
        channels: dict[str, int] = {}
        for at, node in enumerate(graph.nodes):
            if node.operator == "Add" and not node.domain:
                self._join_weighting(at, channels)
            if count := self._channels(node, channels):
                channels[node.outputs[0]] = count
                self._join_scaling(at, count)

    def _join_hard_sigmoid(self, at: int) -> None:
        """Replace ``y * clip(x + 3, 0, 6) / 6``, where ``y`` may be missing."""
        x, shift = self._with_number(at, "Add")
        clip = self._next(at)
        if shift != 3 or clip is None or self._limits(self._nodes[clip]) != (0, 6):  # noqa: PLR2004
            return
        found, last, factor = [at, clip], self._next(clip), ""
        if last is not None and self._with_number(last, "Mul", "Div")[1] is None:
            if self._nodes[last].operator != "Mul" or self._nodes[last].domain:
                return
            (factor,) = {*self._nodes[last].inputs} - {*self._nodes[clip].outputs}
            found.append(last)
            last = self._next(last)
        if last is None or self._with_number(last, "Div")[1] != 6:  # noqa: PLR2004
            return
        if {*found, last} & self.new.keys():  # the factor is such a ``clip``, too
            return
        output = self._nodes[last].outputs[0]
        name = f"{output}/sigmoid" if factor else output
        joined = [new_node("HardSigmoid", [x], [name], alpha=1 / 6, beta=0.5)]
        if factor:
            joined.append(new_node("Mul", [factor, name], [output]))
        self.new |= {index: [] for index in found} | {last: joined}

    def _join_weighting(self, at: int, channels: Mapping[str, int]) -> None:
        """Replace ``x + x * h``, where ``x`` has channels."""
        output = self._nodes[at].outputs[0]
        for x, product in (self._nodes[at].inputs, self._nodes[at].inputs[::-1]):
            last = self._producers.get(product)
            if x not in channels or last is None or self._next(last) != at or {at, last} & self.new.keys():
                continue
            made = self._nodes[last]
            weights = [name for name in made.inputs if name != x]
            if made.operator == "Mul" and not made.domain and len(weights) == 1:
                one, more = f"{output}/one", f"{output}/more"
                self.new[last] = []
                self.new[at] = [
                    _constant(one, [1.0]),
                    new_node("Add", [weights[0], one], [more]),
                    new_node("Mul", [x, more], [output]),
                ]
                return

    def _join_scaling(self, at: int, channels: int) -> None:
        """Replace ``x * a + b``."""
        x, scale = self._with_number(at, "Mul")
        last = self._next(at)
        if scale is None or channels > CHANNELS_MAX or last is None or {at, last} & self.new.keys():
            return
        _, shift = self._with_number(last, "Add")
        if shift is None:
            return
        output = self._nodes[last].outputs[0]
        names = [f"{output}/{part}" for part in ("scale", "shift", "mean", "variance")]
        self.new[at] = []
        self.new[last] = [
            *(_constant(n, [v] * channels) for n, v in zip(names, (scale, shift, 0, 1), strict=True)),
            new_node("BatchNormalization", [x, *names], [output], epsilon=0.0),
        ]

    def _channels(self, node: Node, channels: dict[str, int]) -> int:
        """Return the size of the second dimension of an operator's output; 0 if that is not certain."""
        if node.domain:
            return 0
        if node.operator == "Conv":
            weights = self._constants.get(node.inputs[1])
            return weights.shape[0] if weights is not None and weights.datatype == FLOAT else 0
        if node.operator not in _KEEP_CHANNELS:
            return 0
        found = {channels.get(name, 0) for name in node.inputs if name and self._number(name) is None}
        return found.pop() if len(found) == 1 else 0

    def _next(self, at: int) -> int | None:
        """Return the only operator that uses the output of another one."""
        outputs = self._nodes[at].outputs
        if len(outputs) != 1 or self._uses[outputs[0]] != 1:
            return None
        return self._consumers.get(outputs[0])

    def _with_number(self, at: int, *operators: str) -> tuple[str, float | None]:
        """Return the input and the number, if it is one of these operators on a tensor and a number; else None."""
        node = self._nodes[at]
        if node.operator in operators and not node.domain and len(node.inputs) == 2:  # noqa: PLR2004
            one, other = node.inputs
            if (number := self._number(other)) is not None:
                return one, number
            if node.operator != "Div":
                return other, self._number(one)
        return "", None

    def _limits(self, node: Node) -> tuple[object, object] | None:
        if node.operator != "Clip":
            return None
        if len(node.inputs) == 3:  # noqa: PLR2004 - since opset 11
            return self._number(node.inputs[1]), self._number(node.inputs[2])
        return node.attributes.get("min"), node.attributes.get("max")

    def _number(self, name: str) -> float | None:
        """Return the value of a constant that has a single element."""
        found = self._constants.get(name)
        if found is None or found.datatype != FLOAT or found.shape not in ((), (1,)):
            return None
        return found.numbers[0] if found.numbers else None


def _constant(name: str, values: Sequence[float]) -> "NodeProto":
    """Return an operator whose output is a list of numbers."""
    packed = struct.pack(f"<{len(values)}f", *values)
    tensor = message("TensorProto", dims=[len(values)], data_type=FLOAT, raw_data=packed)
    return new_node("Constant", [], [name], value=tensor)
