"""A library that CUDA needs is named if it is missing."""

import ctypes
from pathlib import Path

import pytest

from agent.workers.sandbox import cuda_libraries
from tests.stand_in_cuda import compile_c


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


@pytest.mark.system  # gcc
def test_the_compiler_gets_its_builtins_although_the_loader_does_not_search_its_folder(tmp_path, monkeypatch):
    compiler = compile_c("int compile;", tmp_path / "libnvrtc.so.99")
    builtins = compile_c("int builtin;", tmp_path / "libnvrtc-builtins.so.99.0")
    monkeypatch.setattr(cuda_libraries.ort, "preload_dlls", lambda: ctypes.CDLL(str(compiler)))
    cuda_libraries.load.__wrapped__()
    assert str(builtins) in Path("/proc/self/maps").read_text()
