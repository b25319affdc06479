"""The GPU check passes rounding and ties, and catches wrong results."""

from pathlib import Path

import numpy as np
import onnx
import pytest
from onnx import helper, numpy_helper

from agent.wire.membership_records import Device
from agent.workers.onnx.answer_comparison import difference
from agent.workers.onnx.providers import open_session
from agent.workers.runtime.session import CUDA_PROVIDER, ModelSession

PEOPLE = (Path(__file__).parents[4] / "examples/people/people.onnx").read_bytes()


def with_tf32(content):
    """Round the operands of all products to 11 bits, by Veltkamp's splitting."""
    model, nodes = onnx.load_from_string(content), []
    model.graph.initializer.append(numpy_helper.from_array(np.array(2**13 + 1, "f4"), "splitter"))
    for node in model.graph.node:
        for at in (0, 1) if node.op_type in ("Conv", "MatMul", "Gemm") else ():
            exact, name = node.input[at], f"rounded{len(nodes)}"
            nodes += [
                helper.make_node("Mul", [exact, "splitter"], [f"{name}a"]),
                helper.make_node("Sub", [f"{name}a", exact], [f"{name}b"]),
                helper.make_node("Sub", [f"{name}a", f"{name}b"], [name]),
            ]
            node.input[at] = name
        nodes.append(node)
    model.graph.ClearField("node")
    model.graph.node.extend(nodes)
    return model.SerializeToString()


@pytest.fixture
def reasons(monkeypatch):
    """Why a GPU is passed over that computes another graph in place of the people detector."""
    monkeypatch.setattr("onnxruntime.get_available_providers", lambda: [CUDA_PROVIDER])

    def check(computed):
        def build(model, name, version, providers):
            session = ModelSession(computed if CUDA_PROVIDER in providers else model, name, version, ())
            session.providers = providers
            session.device = Device.GPU
            return session

        return open_session(PEOPLE, "people", "1", [CUDA_PROVIDER], build=build)[1]

    return check


def test_a_detector_runs_on_a_gpu_that_rounds_to_tf32(reasons):
    assert reasons(with_tf32(PEOPLE)) == ()


@pytest.mark.parametrize("layer", [0, 3, 5])
def test_a_convolution_that_is_wrong_by_a_twentieth_is_caught(reasons, layer):
    model = onnx.load_from_string(PEOPLE)
    name = [node.input[1] for node in model.graph.node if node.op_type == "Conv"][layer]
    weights = next(tensor for tensor in model.graph.initializer if tensor.name == name)
    weights.CopyFrom(numpy_helper.from_array(numpy_helper.to_array(weights) * 1.05, name))
    assert "differs from the CPU's" in reasons(model.SerializeToString())[0]


ROWS = np.c_[np.random.default_rng(1).uniform(0, 640, (20, 4)), np.linspace(0.9, 0.3, 20), np.arange(60, 80)]
RIGHT = {"reordered": ROWS[::-1], "one box fewer": ROWS[:-1], "rounded": ROWS.astype("f2").astype("f8")}
WRONG = {
    "moved": np.add(ROWS, [30, 0, 30, 0, 0, 0]),
    "lower scores": np.multiply(ROWS, [1, 1, 1, 1, 0.9, 1]),
    "next class": np.add(ROWS, [0, 0, 0, 0, 0, 1]),
    "scores of other boxes": np.c_[ROWS[:, :4], ROWS[::-1, 4:]],
    "without the best": ROWS[1:],
    "half": ROWS[:10],
    "doubled": np.r_[ROWS, ROWS],
    "none": ROWS[:0],
    "zeros": ROWS * 0,
    "one is no number": np.r_[ROWS[:-1], ROWS[-1:] * np.nan],
}


@pytest.mark.parametrize("case", RIGHT | WRONG)
def test_boxes_are_compared_with_their_scores_and_classes_in_any_order(case):
    rows = (RIGHT | WRONG)[case]
    assert bool(difference(["rows"], [rows[None]], [ROWS[None]], is_ordered=False)) == (case in WRONG)
    apart = [[table[:, :4], table[:, 4], np.nan_to_num(table[:, 5]).astype(int)] for table in (rows, ROWS)]
    assert bool(difference(["boxes", "scores", "labels"], *apart, is_ordered=False)) == (case in WRONG)


def test_any_candidates_may_fill_the_places_whose_scores_tie():
    ours, theirs = ROWS.copy(), ROWS.copy()
    ours[5:, 4] = theirs[5:, 4] = 0.3
    ours[5:, :4] /= 2
    assert not difference(["rows"], [ours], [theirs], is_ordered=False)
    ours[:5, :4] /= 2
    assert difference(["rows"], [ours], [theirs], is_ordered=False)


def test_no_boxes_on_either_device_agree():
    assert not difference(["rows"], [ROWS[:0]], [ROWS[:0]], is_ordered=False)


def test_order_counts_without_a_ranking_and_among_the_scores_of_classes():
    assert difference(["y"], [ROWS[::-1]], [ROWS], is_ordered=True)
    assert difference(["y"], [ROWS[::-1, 4]], [ROWS[:, 4]], is_ordered=False)


@pytest.mark.parametrize("kind", ["f4", "i8", "?"])
def test_a_mask_may_differ_at_its_edge_but_not_vanish(kind):
    mask, wider, empty = ((np.arange(1000) < end).astype(kind) for end in (50, 52, 0))
    assert not difference(["mask"], [wider], [mask], is_ordered=True)
    assert "50 of 50 values" in difference(["mask"], [empty], [mask], is_ordered=True)
