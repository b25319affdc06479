"""What Whisper's decoder is given at each step. Its texts are tested with the real model, in ``tests/process``."""

from types import SimpleNamespace

import numpy as np
import onnxruntime as ort
import pytest

from agent.features.pipelines.workers.whisper import Decoder
from agent.workers.runtime.session import ModelSession


def test_the_keys_and_values_of_a_window_go_to_the_gpu_once(monkeypatch: pytest.MonkeyPatch) -> None:
    copies, steps = [], []

    def copy(_: np.ndarray, device: str, __: int) -> object:
        copies.append(found := SimpleNamespace(device=device))
        return found

    def run(feeds: dict, graph: int = 0) -> list[np.ndarray]:
        if not graph:
            return [np.zeros((2, 4, 9)), np.zeros((2, 9, 4))]
        steps.append([feeds["heard_0"], feeds["heard_1"]])
        return [np.zeros((1, 5)), feeds["written_0"], feeds["written_1"]]

    monkeypatch.setattr(ort.OrtValue, "ortvalue_from_numpy", copy)
    session = object.__new__(ModelSession)
    session.uses_cuda = True
    Decoder(SimpleNamespace(run=run, sessions=[None, session]), np.zeros((2, 2))).begin([1, 2, 3])
    assert [tensor.device for tensor in copies] == ["cuda"] * 2
    assert steps == [copies] * 3
