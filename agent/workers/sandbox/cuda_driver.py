"""Starts NVIDIA's driver, and explains why a runtime cannot use its GPU.

Source: NVIDIA, CUDA Driver API, "Initialization" and "Device Management".
"""

import contextlib
import ctypes
import re
from collections.abc import Iterator
from typing import Final

from agent.workers.sandbox.device_opening import Unsupported

_MAJOR, _MINOR = 75, 76
"""``CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_...``"""
_NAME_BYTES: Final = 256
_NO_KERNELS: Final = re.compile(r"no kernel image|NoKernelImage|ARCH_MISMATCH|architectural feature")
"""In the errors of CUDA, cuBLAS and cuDNN."""


@contextlib.contextmanager
def cuda_started(runtime: str, number: int = 0) -> Iterator[None]:
    """Start the driver for a computation of ``runtime`` on one GPU, and add the GPU's name to its errors.

    Raises:
        Unsupported: there is no driver, or the runtime has no kernels for this GPU.
        RuntimeError: any other failure.
    """
    try:
        driver = ctypes.CDLL("libcuda.so.1")
    except OSError:
        raise Unsupported("libcuda.so.1 is missing; install NVIDIA's driver") from None
    if status := driver.cuInit(0):
        name = ctypes.c_char_p()
        driver.cuGetErrorName(status, ctypes.byref(name))
        raise RuntimeError(f"cuInit returns error {status} {(name.value or b'').decode()}")
    try:
        yield
    except Unsupported:
        raise
    except Exception as error:
        gpu = _describe_gpu(driver, number)
        if _NO_KERNELS.search(str(error)):
            raise Unsupported(f"this build of {runtime} has no kernels for {gpu}") from error
        raise RuntimeError(f"on {gpu}: {error}") from error


def _describe_gpu(driver: ctypes.CDLL, number: int) -> str:
    device, major, minor = ctypes.c_int(), ctypes.c_int(), ctypes.c_int()
    if driver.cuDeviceGet(ctypes.byref(device), number):
        return f"GPU {number}, which the driver does not have"
    name = ctypes.create_string_buffer(_NAME_BYTES)
    driver.cuDeviceGetName(name, _NAME_BYTES, device)
    driver.cuDeviceGetAttribute(ctypes.byref(major), _MAJOR, device)
    driver.cuDeviceGetAttribute(ctypes.byref(minor), _MINOR, device)
    return f"{name.value.decode(errors='replace')} (compute capability {major.value}.{minor.value})"
