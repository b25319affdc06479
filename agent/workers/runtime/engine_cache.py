"""Keeps the engines that TensorRT builds, which takes it minutes for each model, until the next start.

TensorRT's execution provider recognises an engine by the model's graph without its weights, so that a new version could
get the engine of the former one. Hence each model file and each version of ONNX Runtime has a folder of its own.

Source: ONNX Runtime, "TensorRT Execution Provider", ``trt_engine_cache_enable``.
"""

import hashlib
import shutil
from pathlib import Path

import onnxruntime as ort

from agent.workers.runtime.provider_options import options_of

FOLDERS_MAX = 100
"""An engine is about as large as its model."""
USED = "used"
"""A file whose time says when the folder was used last."""


def engine_options(cache: Path, model: str, name: str = "") -> dict[str, str]:
    """Return the provider's options for one model; removes the folders that were used longest ago.

    Args:
        cache: of all models.
        model: identifies the model's files.
        name: of the model. An engine is built for its options.
    """
    if options := options_of(name, for_tensorrt=True):
        model += f"-{hashlib.sha256(repr(sorted(options.items())).encode()).hexdigest()[:16]}"
    folder = cache / f"{model}-{ort.__version__}"
    try:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / USED).write_bytes(b"1")  # the sandbox refuses to set times
    except OSError:  # the disk is full: the engine is built again at the next start
        return {}
    for old in sorted(cache.iterdir(), key=_used_at, reverse=True)[FOLDERS_MAX:]:
        shutil.rmtree(old, ignore_errors=True)
    return {
        "trt_engine_cache_enable": "True",
        "trt_engine_cache_path": str(folder),
        "trt_timing_cache_enable": "True",
        "trt_timing_cache_path": str(folder),
    }


def _used_at(folder: Path) -> int:
    """Return when a folder was used last; 0 if another worker is removing it, or was ended while it made it."""
    try:
        return (folder / USED).stat().st_mtime_ns
    except OSError:
        return 0
