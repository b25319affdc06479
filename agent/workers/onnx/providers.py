"""Chooses a model's execution provider: the first preferred one that works and gives correct results.

An accelerator is used only if its outputs agree with the CPU's. The list of available providers proves nothing:
onnxruntime-gpu lists CUDA on machines without a GPU and falls back silently, and a wrong driver or kernel gives
wrong numbers instead of an error. Each skipped provider is reported with the reason, so that an operator
notices when a GPU site runs on its CPU.
"""

import platform
from collections.abc import Callable, Sequence

import numpy as np
import onnxruntime as ort

from agent.drivers.system.extras import site_advice
from agent.foundation.memory_shortage import shortage_of
from agent.wire.membership_records import Device
from agent.wire.worker_settings import GPU_REQUIRED, DeviceSettings
from agent.workers.onnx.answer_comparison import difference, has_ranking
from agent.workers.onnx.batch_safety import random_inputs
from agent.workers.runtime.exceptions import LoadRefused
from agent.workers.runtime.plugin_providers import is_plugin
from agent.workers.runtime.session import (
    CPU_PROVIDER,
    CUDA_PROVIDER,
    TENSORRT_PROVIDER,
    ModelSession,
    trial_specs,
    zero_inputs,
)
from agent.workers.runtime.tensors import Array
from agent.workers.sandbox import cuda_libraries
from agent.workers.sandbox.library_errors import describe_error

TRIALS_MAX = 5
"""Inputs that are tried, until most of them have agreed: a tie spoils the answer to one, a wrong kernel all."""
PICTURE_DIMENSIONS = 3

UNUSABLE: dict[str, str] = {}
"""Why providers do not work in this process, as ``device_start`` has found."""

Build = Callable[[bytes, str, str, Sequence[str]], ModelSession]


def open_session(
    model: bytes, name: str, version: str, wanted: Sequence[str], *, build: Build = ModelSession
) -> tuple[ModelSession, tuple[str, ...]]:
    """Load a model; return the session, and why preferred providers were skipped.

    Args:
        model: the ONNX file's bytes.
        name: of the model.
        version: of the model.
        wanted: providers in order of preference; the CPU is always last.
        build: creates a session.

    Raises:
        LoadRefused: the model does not load on the CPU either.
    """
    on_cpu: ModelSession | None = None
    skipped: list[str] = []
    for provider in dict.fromkeys(wanted):
        if provider == CPU_PROVIDER:
            break
        if why := unusable(provider):
            skipped.append(f"{provider}: {why}")
            continue
        try:
            session = build(model, name, version, (provider,))
        except LoadRefused as error:
            missing = "" if "provider option" in str(error) or shortage_of(error) else missing_library(provider)
            skipped.append(f"{provider}: {missing or error}")
            continue
        if session.providers[0] != provider:
            why = f"ONNX Runtime fell back to {session.providers[0]} silently"
            skipped.append(f"{provider}: {missing_library(provider) or why}")
            if session.providers[0] == CPU_PROVIDER:
                on_cpu = session
            continue
        on_cpu = on_cpu or build(model, name, version, (CPU_PROVIDER,))
        if session.device is Device.CPU:  # no fault, and nothing that the operator could change
            on_cpu.needs_cpu = True
            return on_cpu, ()
        if why := _differ(session, on_cpu, is_ordered=not has_ranking(model)):
            skipped.append(f"{provider}: {why}")
            continue
        return session, tuple(skipped)
    return on_cpu or build(model, name, version, (CPU_PROVIDER,)), tuple(skipped)


def unusable(provider: str) -> str:
    """Say why no model can use a provider; empty if it is worth trying."""
    is_there = is_plugin(provider) or provider in ort.get_available_providers()
    return UNUSABLE.get(provider, "" if is_there else "this build of ONNX Runtime has none")


def check_required(device: DeviceSettings, provider: str, passed_over: Sequence[str]) -> None:
    """Refuse a model that has ended up on the CPU, if the operator demands the GPU.

    Raises:
        LoadRefused: says why the GPU is not used.
    """
    if device.is_required and provider == CPU_PROVIDER:
        has_none = {CPU_PROVIDER}.issuperset(device.providers)
        other = "the site has found no GPU for it" if has_none else "its operators need the CPU, or it has crashed"
        raise LoadRefused(GPU_REQUIRED, why="; ".join(passed_over) or other)


def missing_library(provider: str) -> str:
    """Name a library that the provider needs and this machine lacks: ONNX Runtime does so in its log at best."""
    name = {CUDA_PROVIDER: "cuda", TENSORRT_PROVIDER: "tensorrt"}.get(provider)
    library = cuda_libraries.missing(name) if name else ""
    if not library:
        return ""
    if name == "cuda" and platform.machine() == "x86_64" and not library.startswith("libcuda.so"):  # not the driver
        return f"{library} is missing; {site_advice('gpu')}"
    return f"{library} is missing; docs/operate/install.md says how to install NVIDIA's libraries"


def _differ(session: ModelSession, reference: ModelSession, *, is_ordered: bool = False) -> str:
    """Compare outputs for random inputs; empty if they agree or the model takes no trial size."""
    names = [spec.name for spec in reference.signature.outputs]
    for zeros in zero_inputs(trial_specs(session)):
        random, reasons = np.random.default_rng(21), list[str]()
        for trials in range(1, TRIALS_MAX + 1):
            feeds = random_inputs(reference, zeros, random)
            for name, array in feeds.items():
                if array.dtype == np.uint8 and array.ndim >= PICTURE_DIMENSIONS:  # in a black one, all boxes tie
                    feeds[name] = random.integers(0, 256, array.shape, np.uint8)
            if isinstance(expected := _answers(reference, feeds), str):
                break  # the model does not accept this size
            if isinstance(found := _answers(session, feeds), str):
                return f"it fails on an input that the CPU takes: {found}"
            if why := difference(names, found, expected, is_ordered=is_ordered):
                reasons.append(why)
            if 2 * len(reasons) < trials:
                return ""
        if reasons:
            return reasons[0]
    return ""


def _answers(session: ModelSession, feeds: dict[str, Array]) -> list[Array] | str:
    """Return all outputs, or the error text."""
    try:
        return session.run_plain(feeds)
    except Exception as error:  # noqa: BLE001 - ONNX Runtime's exceptions share no base
        return describe_error(error, is_on_gpu=session.providers[0] != CPU_PROVIDER)
