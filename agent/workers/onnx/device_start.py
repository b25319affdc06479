"""Starts ONNX Runtime's execution providers and confines a worker; see ``agent.workers.sandbox.device_opening``.

``atoll doctor`` runs this module as a program, which prints why the provider in its argument does not work.
"""

import contextlib
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import numpy as np
import onnxruntime as ort

from agent.foundation.memory_shortage import shortage_of
from agent.logic.serving.onnx.protobuf_wire_format import delimited
from agent.wire.worker_settings import DeviceSettings
from agent.workers.onnx import providers
from agent.workers.runtime.control_channel import ControlChannel
from agent.workers.runtime.cuda_context import CudaContext
from agent.workers.runtime.gpu_duties import DUTIES
from agent.workers.runtime.plugin_providers import PLUGINS, is_plugin, plugin_gpu
from agent.workers.runtime.provider_options import BY_MODEL
from agent.workers.runtime.session import CPU_PROVIDER, CUDA_PROVIDER, TENSORRT_PROVIDER, trial_session
from agent.workers.sandbox.cuda_driver import cuda_started, find_awaited_step
from agent.workers.sandbox.device_opening import OpenDevices, Unsupported, rehearse
from agent.workers.sandbox.gpu_files import gpu_devices, render_devices
from agent.workers.sandbox.sandbox import confine

_NVIDIA: Final = (CUDA_PROVIDER, TENSORRT_PROVIDER)
_SHAPE: Final = (1, 1, 8, 8)


def confine_with_devices(
    settings: DeviceSettings, memory_bytes: int, *, read: Sequence[Path] = (), write: Sequence[Path] = ()
) -> str:
    """Start the wanted providers, then confine this process, and return what confines it.

    ``memory_bytes``: 0 for no limit. Why a provider does not work is kept in ``providers.UNUSABLE``.
    """
    BY_MODEL.update(json.loads(settings.provider_options))
    devices = OpenDevices(__name__, settings)
    for provider in settings.providers:
        if provider == CPU_PROVIDER:
            break
        devices.open(provider, _known_files(provider))
    sandbox = confine(
        read=(*read, *devices.read), write=write, devices=devices.files, memory_bytes=memory_bytes or None
    )
    devices.check()
    providers.UNUSABLE.update(devices.failures)
    return sandbox


def begin_gpu_duties(control: ControlChannel, settings: DeviceSettings) -> None:
    """Take up the duties for the GPU that ``confine_with_devices`` has started, or has failed to."""
    failures = [providers.UNUSABLE.get(name, "") for name in _NVIDIA if name in settings.providers]
    if all(failures):
        DUTIES.begin(control, None, find_awaited_step("; ".join(failures)))
    else:
        DUTIES.begin(control, CudaContext())


def _known_files(provider: str) -> Sequence[Path]:
    return gpu_devices() if provider in _NVIDIA else render_devices()


def compute(provider: str) -> None:
    """Run tiny models with a provider; raises whatever goes wrong."""
    if is_plugin(provider):
        try:
            if plugin_gpu(provider) is None:
                raise Unsupported("its plugin finds no GPU; see docs/operate/gpus.md for the driver and the unit")
        except ImportError:
            raise Unsupported(f"its plugin is missing; install {PLUGINS[provider].replace('_', '-')}") from None
    elif provider not in ort.get_available_providers():
        raise Unsupported("this build of ONNX Runtime has none")
    with cuda_started("ONNX Runtime") if provider in _NVIDIA else contextlib.nullcontext():
        _run(provider, "MatMul")  # by cuBLAS
        _run(provider, "Add")  # by a kernel of ONNX Runtime
    with contextlib.suppress(Exception):  # this loads cuDNN, which only some models need
        _run(provider, "Conv")


def _run(provider: str, operator: str) -> None:
    try:
        session = trial_session(_model(operator), provider)
    except Exception as error:
        if not shortage_of(error) and (missing := providers.missing_library(provider)):
            raise Unsupported(missing) from error
        raise
    session.run(None, dict.fromkeys("ab", np.ones(_SHAPE, np.float32)))


def _model(operator: str) -> bytes:
    """Return the ONNX model ``y = operator(a, b)``; the numbers are those of the fields in ``onnx.proto``."""

    def field(number: int, *parts: bytes) -> bytes:
        return b"".join(delimited(number, *parts))

    floats = b"\x08\x01"
    shape = field(2, *(field(1, bytes((8, size))) for size in _SHAPE))
    inputs = (field(11, field(1, name), field(2, field(1, floats, shape))) for name in (b"a", b"b"))
    output = field(12, field(1, b"y"), field(2, field(1, floats)))
    node = field(1, field(1, b"a"), field(1, b"b"), field(2, b"y"), field(4, operator.encode()))
    ir_version_8, opset_17 = b"\x08\x08", field(8, b"\x10\x11")
    return ir_version_8 + opset_17 + field(7, node, field(2, b"trial"), *inputs, output)


if __name__ == "__main__":
    given = DeviceSettings(devices=tuple(map(str, _known_files(sys.argv[1]))))
    sys.stdout.write(rehearse("agent.workers.onnx.device_start", sys.argv[1], given))
