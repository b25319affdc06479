"""Loads NVIDIA's libraries, and names one that is missing.

ONNX Runtime finds those that pip has installed only after ``preload_dlls``. If one is missing, it runs models on the
CPU without an error. ``atoll doctor`` runs this module as a program, which prints the missing library.
"""

import contextlib
import ctypes
import functools
import io
import re
import sys
from pathlib import Path
from typing import Final

import onnxruntime as ort

from agent.workers.sandbox.gpu_files import libraries_in

_PROVIDERS: Final = Path(ort.__file__).parent / "capi"
_CUDNN: Final = "libcudnn.so.9"
"""Convolutions need it; ONNX Runtime loads it when the first one runs."""
_MISSING: Final = re.compile(r"(\S+): cannot open shared object file")


@functools.cache
def load() -> None:
    """Load the libraries that are installed."""
    # It prints what is missing, which ``missing`` reports instead.
    with contextlib.redirect_stdout(io.StringIO()):
        ort.preload_dlls()
    _load_compiler_builtins()


def _load_compiler_builtins() -> None:
    """Load the second half of NVRTC, which in CUDA 13.0 does not look for it in its own folder.

    cuDNN compiles its kernels for attention with NVRTC, and ONNX Runtime prefers those from Hopper on.
    """
    for library in libraries_in(Path("/proc/self/maps").read_text(errors="replace")):
        if library.name.startswith("libnvrtc.so"):
            for builtins in library.parent.glob("libnvrtc-builtins.so.*"):
                with contextlib.suppress(OSError):  # only models with attention need it, and their error is reported
                    ctypes.CDLL(str(builtins))


@functools.cache
def runtime() -> ctypes.CDLL:
    """Return CUDA's functions, once ONNX Runtime has a session that uses them.

    Its provider is linked with the release of CUDA that it needs, and gives access to that.
    """
    return ctypes.CDLL(str(_PROVIDERS / "libonnxruntime_providers_cuda.so"))


def missing(provider: str = "cuda") -> str:
    """Return a missing library that an execution provider (``cuda`` or ``tensorrt``) needs, or nothing."""
    load()
    for library in (str(_PROVIDERS / f"libonnxruntime_providers_{provider}.so"), _CUDNN):
        try:
            ctypes.CDLL(library)
        except OSError as error:
            if found := _MISSING.match(str(error)):
                return Path(found[1]).name
    return ""


if __name__ == "__main__":
    sys.stdout.write(missing())
