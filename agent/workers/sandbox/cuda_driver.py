"""Starts NVIDIA's driver, and explains why a runtime cannot use its GPU.

As a program, it takes a ``DriverStep``, and exits with 0 if that step works now.

Source: NVIDIA, CUDA Driver API, "Initialization" and "Device Management".
"""

import contextlib
import ctypes
import functools
import re
import sys
from collections.abc import Iterator
from typing import Final

from agent.foundation.memory_shortage import Shortage, find_shortage
from agent.wire.worker_messages import DriverStep
from agent.workers.sandbox.device_opening import Unsupported
from agent.workers.sandbox.library_errors import describe_error

_MAJOR, _MINOR = 75, 76
"""``CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_...``"""
_INTEGRATED: Final = 18
"""``CU_DEVICE_ATTRIBUTE_INTEGRATED``"""
_NAME_BYTES: Final = 256
_NO_KERNELS: Final = re.compile(r"no kernel image|NoKernelImage|ARCH_MISMATCH|architectural feature")
"""In the errors of CUDA, cuBLAS and cuDNN."""
_NO_DRIVER: Final = re.compile(r"cuInit returns|libcuda\.so\.1 is missing|has not answered|failed to initialize CUDA")
"""In the failures of ``cuda_started``, of a rehearsal and of llama-server."""
_FABRIC_NOT_READY: Final = 802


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
        mend = "; start nvidia-fabricmanager.service" if status == _FABRIC_NOT_READY else ""
        raise RuntimeError(f"cuInit returns error {status} {(name.value or b'').decode()}{mend}")
    try:
        yield
    except Unsupported:
        raise
    except Exception as error:
        gpu = _describe_gpu(driver, number)
        if _NO_KERNELS.search(str(error)):
            raise Unsupported(f"this build of {runtime} has no kernels for {gpu}") from error
        raise RuntimeError(f"on {gpu}: {describe_error(error, is_on_gpu=True)}") from error


def find_awaited_step(failure: str) -> DriverStep:
    """Return what a worker waits for whose GPU has failed to start in this way; empty if waiting cannot help."""
    if _NO_DRIVER.search(failure):
        return "driver"
    if "busy or unavailable" in failure or find_shortage(failure, is_on_gpu=True) is Shortage.GPU:
        return "context"
    return ""


@functools.cache
def is_integrated() -> bool:
    """Whether the first GPU uses the host's memory. The driver must have started."""
    driver = ctypes.CDLL("libcuda.so.1")
    device = ctypes.c_int()
    value = ctypes.c_int()
    driver.cuDeviceGet(ctypes.byref(device), 0)
    driver.cuDeviceGetAttribute(ctypes.byref(value), _INTEGRATED, device)
    return value.value == 1


def _describe_gpu(driver: ctypes.CDLL, number: int) -> str:
    device, major, minor = ctypes.c_int(), ctypes.c_int(), ctypes.c_int()
    if driver.cuDeviceGet(ctypes.byref(device), number):
        return f"GPU {number}, which the driver does not have"
    name = ctypes.create_string_buffer(_NAME_BYTES)
    driver.cuDeviceGetName(name, _NAME_BYTES, device)
    driver.cuDeviceGetAttribute(ctypes.byref(major), _MAJOR, device)
    driver.cuDeviceGetAttribute(ctypes.byref(minor), _MINOR, device)
    return f"{name.value.decode(errors='replace')} (compute capability {major.value}.{minor.value})"


def _works(step: str) -> bool:
    driver = ctypes.CDLL("libcuda.so.1")
    device = ctypes.c_int()
    if driver.cuInit(0) or driver.cuDeviceGet(ctypes.byref(device), 0):
        return False
    return step == "driver" or not driver.cuDevicePrimaryCtxRetain(ctypes.byref(ctypes.c_void_p()), device)


if __name__ == "__main__":
    sys.exit(0 if _works(sys.argv[1]) else 1)
