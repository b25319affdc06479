"""A library that CUDA needs is named if it is missing."""

import ctypes

import pytest

from agent.workers.sandbox import cuda_libraries


def test_the_first_missing_library_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    there = {"libonnxruntime_providers_cuda.so"}

    def load(name: str) -> None:
        if name.rpartition("/")[2] not in there:
            raise OSError(f"{name}: cannot open shared object file: No such file or directory")

    monkeypatch.setattr(ctypes, "CDLL", load)
    assert cuda_libraries.missing() == "libcudnn.so.9"
    there.add("libcudnn.so.9")
    assert cuda_libraries.missing() == ""
    assert cuda_libraries.missing("tensorrt") == "libonnxruntime_providers_tensorrt.so"


def test_a_library_that_is_there_and_cannot_be_loaded_alone_is_not_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    def load(name: str) -> None:
        raise OSError(f"{name}: undefined symbol: Provider_GetHost")

    monkeypatch.setattr(ctypes, "CDLL", load)
    assert cuda_libraries.missing() == ""
