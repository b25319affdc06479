"""Execution providers that come in packages of their own, and that ONNX Runtime loads as plugins.

Source: ONNX Runtime, "Plugin Execution Provider Libraries".
"""

import functools
import importlib
from typing import Any, Final

import onnxruntime as ort

PLUGINS: Final = {"OpenVINOExecutionProvider": "onnxruntime_ep_openvino"}
"""The package of each provider."""


def is_plugin(provider: str) -> bool:
    """Whether the provider is a plugin; some builds of ONNX Runtime have it built in."""
    return provider in PLUGINS and provider not in _built_in()


@functools.cache
def plugin_gpu(provider: str) -> Any | None:
    """Load a plugin; return the first GPU that it offers, if any.

    Raises:
        ImportError: its package is not installed.
    """
    ort.register_execution_provider_library(provider, importlib.import_module(PLUGINS[provider]).get_library_path())
    offered = (device for device in ort.get_ep_devices() if device.ep_name == provider)
    return next((device for device in offered if device.device.type == ort.OrtHardwareDeviceType.GPU), None)


@functools.cache
def _built_in() -> frozenset[str]:
    return frozenset(ort.get_available_providers())
