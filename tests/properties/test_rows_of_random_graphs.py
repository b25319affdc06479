"""Models whose rows are found independent give the same answers alone and in a batch, on random graphs."""

from collections.abc import Sequence
from random import Random
from typing import Any

import numpy as np
import numpy.typing as npt
import onnxruntime as ort
import pytest
from onnx import TensorProto, helper, numpy_helper

from agent.logic.serving.onnx.row_independence import why_rows_depend
from agent.workers.runtime.session import ModelSession

Array = npt.NDArray[Any]
SEEDS, GRAPHS, NODES_MAX = 6, 60, 6
SIZES = (-1, 0, 1, 2, 3, 4, 6, 8, 12, 24)
FLOAT = TensorProto.FLOAT
ONE_THREAD = ort.SessionOptions()
ONE_THREAD.intra_op_num_threads = 1  # an operator that fails in another thread ends the process


class Grown:
    """A graph that gets random operators, and keeps those that run on two rows."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.nodes: list[Any] = []
        self.constants: list[Any] = []
        self.ranks = {"x": 3}
        self.count = 0

    def name(self) -> str:
        self.count += 1
        return f"t{self.count}"

    def integers(self, numbers: Sequence[int]) -> str:
        name = self.name()
        self.constants.append(numpy_helper.from_array(np.array(numbers, np.int64), name))
        return name

    def add(self, operator: str, inputs: Sequence[str], outputs: int = 1, **attributes: Any) -> str:
        names = [self.name() for _ in range(outputs)]
        self.nodes.append(helper.make_node(operator, list(inputs), names, **attributes))
        return names[0]

    def axis(self, rank: int) -> int:
        """Mostly none of the batch, so that many graphs keep rows apart."""
        if rank > 1 and self.random.random() < 0.7:
            return self.random.randrange(1, rank)
        return self.random.randrange(-rank, rank) if rank else 0

    def sizes(self, of: str) -> str:
        """A shape: fixed numbers, or some of them taken from a tensor while it runs."""
        count = self.random.randint(1, 3)
        if self.random.random() < 0.4:
            return self.integers([self.random.choice(SIZES) for _ in range(count)])
        shape = self.add("Shape", [of])
        parts = [
            self.add("Gather", [shape, self.integers([self.random.randrange(3)])])
            if self.random.random() < 0.5
            else self.integers([self.random.choice(SIZES)])
            for _ in range(count)
        ]
        if self.random.random() < 0.3:
            parts[0] = self.add("Mul", [parts[0], self.integers([self.random.choice((2, 3, 4))])])
        return self.add("Concat", parts, axis=0)

    def grow(self) -> str:  # noqa: PLR0911, PLR0912, PLR0915, C901 - a list of kinds
        one, other = (self.random.choice(list(self.ranks)) for _ in range(2))
        rank = self.ranks[one]
        axis = self.axis(rank)
        match self.random.randrange(36):
            case 0:
                return self.add(self.random.choice(["Relu", "Neg", "Tanh", "Round"]), [one])
            case 1 | 2:
                return self.add(self.random.choice(["Add", "Mul", "Max"]), [one, other])
            case 3:
                return self.add("Softmax", [one], axis=axis)
            case 4:
                operator = self.random.choice(["ReduceSum", "ReduceMax", "ReduceMean"])
                keeps = self.random.randrange(2)
                return self.add(operator, [one, self.integers([axis])], keepdims=keeps)
            case 5 | 6 | 7:
                return self.add("Transpose", [one], perm=self.random.sample(range(rank), rank))
            case 8 | 9 | 10 | 11:
                return self.add("Reshape", [one, self.sizes(other)])
            case 12:
                return self.add("Flatten", [one], axis=axis)
            case 13:
                return self.add("Concat", [one, other], axis=axis)
            case 14:
                begin, end = self.random.choice([(0, 1), (1, 3), (0, 2**40), (-1, 2**40)])
                places = [self.integers([number]) for number in (begin, end, axis)]
                return self.add("Slice", [one, *places])
            case 15:
                return self.add("Gather", [one, self.integers([0])], axis=axis)
            case 16:
                return self.add("MatMul", [one, other])
            case 17:
                return self.add("CumSum", [one, self.integers([axis])])
            case 18:
                return self.add("Expand", [one, self.sizes(other)])
            case 19:
                quantized = self.add("DynamicQuantizeLinear", [one], 3)
                number = int(quantized[1:])
                return self.add("DequantizeLinear", [f"t{number + index}" for index in range(3)])
            case 20:
                return self.add("Unsqueeze", [one, self.integers([axis])])
            case 21:
                places = self.integers([0]), self.sizes(other), self.integers([axis])
                return self.add("Slice", [one, *places])
            case 22:
                counted = self.add("Cast", [self.add("Size", [other])], to=FLOAT)
                return self.add("Div", [one, counted])
            case 23:
                return self.add("TopK", [one, self.integers([1])], 2, axis=axis)
            case 24:
                chosen = self.add("TopK", [one, self.integers([1])], 2, axis=axis)
                places = f"t{int(chosen[1:]) + 1}"
                return self.add("GatherElements", [one, places], axis=self.axis(rank))
            case 25:
                pads = [self.random.choice((0, 0, 0, 1)) for _ in range(2 * rank)]
                return self.add("Pad", [one, self.integers(pads)])
            case 26:
                times = [self.random.choice((1, 1, 2)) for _ in range(rank)]
                return self.add("Tile", [one, self.integers(times)])
            case 27:
                return self.add("Where", [self.add("Greater", [one, other]), one, other])
            case 28:
                return self.add("Gemm", [one, other], transA=self.random.randrange(2), transB=1)
            case 29:
                equation = self.random.choice(("ijk,ijl->ikl", "ijk,lj->ilk", "ij,kj->ik", "ijk->jik"))
                terms = equation.partition("->")[0].split(",")
                given = [one, other][: len(terms)]
                if [self.ranks[name] for name in given] != list(map(len, terms)):
                    return self.add("Identity", [one])  # ONNX Runtime 1.31 would end the process
                return self.add("Einsum", given, equation=equation)
            case 30:
                return self.add("Split", [one], 2, axis=axis, num_outputs=2)
            case 31:
                return self.add("Squeeze", [one, self.integers([axis])])
            case 32:
                name = self.random.choice(["Scaler", "Normalizer", "ArrayFeatureExtractor"])
                more = {"scale": [1.0, 2.0, 3.0, 4.0]} if name == "Scaler" else {}
                places = [self.integers([0, 1])] if name == "ArrayFeatureExtractor" else []
                return self.add(name, [one, *places], domain="ai.onnx.ml", **more)
            case 33:
                best = self.add("ArgMax", [one], axis=axis, keepdims=0)
                return self.add("ArrayFeatureExtractor", [other, best], domain="ai.onnx.ml")
            case 34:
                return self.add("MeanVarianceNormalization", [one], axes=[axis % (rank or 1)])
            case _:
                largest = self.add("ArgMax", [one], axis=axis)
                return self.add("Cast", [largest], to=FLOAT)

    def model(self, output: str, rank: int | None) -> bytes:
        shape = None if rank is None else ["N", *[None] * (rank - 1)]
        graph = helper.make_graph(
            self.nodes,
            "g",
            [helper.make_tensor_value_info("x", FLOAT, ["N", 3, 4])],
            [helper.make_tensor_value_info(output, FLOAT, shape)],
            self.constants,
        )
        opsets = [helper.make_opsetid("", 18), helper.make_opsetid("ai.onnx.ml", 3)]
        made: bytes = helper.make_model(graph, opset_imports=opsets, ir_version=9).SerializeToString()
        return made

    def try_to_grow(self) -> None:
        """Add an operator, or leave everything as it was if it does not run."""
        before = len(self.nodes)
        output = self.grow()
        try:
            session = ort.InferenceSession(self.model(output, None), ONE_THREAD)
            (found,) = session.run(None, {"x": np.ones((2, 3, 4), np.float32)})
        except Exception:  # noqa: BLE001 - ONNX Runtime's exceptions share no base
            del self.nodes[before:]
            return
        self.ranks[output] = found.ndim


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
def test_company_changes_no_answer_of_a_graph_that_is_said_to_keep_rows_apart(seed: int) -> None:
    random, numbers = Random(seed), np.random.default_rng(seed)
    apart = 0
    for _ in range(GRAPHS):
        grown = Grown(random)
        for _ in range(NODES_MAX):
            grown.try_to_grow()
        output = list(grown.ranks)[-1]
        if output == "x" or not grown.ranks[output]:
            continue
        content = grown.model(output, grown.ranks[output])
        session = ModelSession(content, "m", "1", ())
        if why_rows_depend(content, session.signature):
            continue
        apart += 1
        given = [
            (numbers.standard_normal((rows, 3, 4)) * scale).astype(np.float32)
            for rows, scale in ((1, 1), (2, 100), (1, 0.01))
        ]
        whole = {"x": np.concatenate(given)}
        try:
            alone = [session.run_plain({"x": batch})[0] for batch in given]
        except Exception:  # noqa: BLE001 - as above
            with pytest.raises(Exception, match="ONNXRuntimeError"):
                session.run_plain(whole)
            continue
        (together,) = session.run_plain(whole)
        np.testing.assert_allclose(together, np.concatenate(alone), rtol=1e-4, atol=1e-5, err_msg=str(grown.nodes))
    assert apart, "none to compare"
