"""The comparison of an exported model with PyTorch; the exporter itself runs in tests/process, as it takes 6 s."""

from contextlib import nullcontext

import numpy as np
import pytest
import torch
from onnx import TensorProto, helper, numpy_helper

from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.training import export

SIDE = 2
IMAGE = {"image": torch.zeros(1, SIDE * SIDE)}


def model() -> torch.nn.Module:
    torch.manual_seed(1)
    return torch.nn.Linear(SIDE * SIDE, 10)


def by_hand(layer: torch.nn.Module, error: float) -> bytes:
    state = {name: tensor.numpy() for name, tensor in layer.state_dict().items()}
    graph = helper.make_graph(
        [helper.make_node("Gemm", ["image", "weight", "bias"], ["logits"], transB=1)],
        "hand",
        [helper.make_tensor_value_info("image", TensorProto.FLOAT, ["n", SIDE * SIDE])],
        [helper.make_tensor_value_info("logits", TensorProto.FLOAT, ["n", 10])],
        [
            numpy_helper.from_array(state["weight"], "weight"),
            numpy_helper.from_array(state["bias"] + np.float32(error), "bias"),
        ],
    )
    opset = [helper.make_opsetid("", 20)]
    return bytes(helper.make_model(graph, opset_imports=opset, ir_version=9).SerializeToString())


def test_an_equal_model_passes_with_its_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(export, "_exported", lambda layer, *_, **__: (by_hand(layer, 0.0), None))
    content, error_max = export.to_onnx(model(), IMAGE, "logits")
    assert content
    assert error_max < 1e-6


@pytest.mark.parametrize("error", [2e-4, float("nan")])
def test_a_model_that_answers_differently_is_refused(error: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(export, "_exported", lambda layer, *_, **__: (by_hand(layer, error), None))
    with pytest.raises(AttemptFailed, match="differs from PyTorch"):
        export.to_onnx(model(), IMAGE, "logits")


@pytest.mark.parametrize(("size", "error", "passes"), [(1e6, 1.0, True), (1e-6, 1e-7, False)])
def test_the_tolerance_follows_the_size_of_the_outputs(size, error, passes, monkeypatch) -> None:
    scaled = model()
    scaled.load_state_dict({name: tensor * size for name, tensor in scaled.state_dict().items()})
    monkeypatch.setattr(export, "_exported", lambda layer, *_, **__: (by_hand(layer, error), None))
    with nullcontext() if passes else pytest.raises(AttemptFailed, match="differs from PyTorch"):
        export.to_onnx(scaled, IMAGE, "logits")


@pytest.mark.parametrize(
    "error",
    [
        MemoryError(),
        RuntimeError("[enforce fail] DefaultCPUAllocator: can't allocate memory"),
        RuntimeError("std::bad_alloc"),
    ],
)
def test_want_of_memory_is_told_apart_however_it_is_wrapped(error: Exception, monkeypatch: pytest.MonkeyPatch) -> None:
    def failing(*_: object, **__: object) -> bytes:
        raise ValueError("the exporter failed") from error

    monkeypatch.setattr(export, "_exported", failing)
    with pytest.raises(MemoryError):
        export.to_onnx(model(), IMAGE, "logits")
    assert not export.is_out_of_memory(ValueError("another"))
