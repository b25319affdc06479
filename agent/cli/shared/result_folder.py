"""The names in the folder that ``atoll job result`` writes, and whose result it is."""

import json
from pathlib import Path
from typing import Any

ABOUT = "job.json"
"""Tells whose results a folder holds, so that those of another job are never written over."""
PARTS = {"final.safetensors": "final", "best.safetensors": "best", "model.onnx": "model"}
CHECKPOINT = "checkpoint.safetensors"
"""A job that is not over writes to other paths than its result, because programs wait for those to appear."""
FINE_TUNED = "fine-tuned"
"""The folder for transformers."""


def job_in(path: Path) -> str:
    """The id in a result's ``ABOUT``; empty if there is no such file."""
    return str(read_about(path).get("id", ""))


def read_about(path: Path) -> dict[str, Any]:
    """The content of a result's ``ABOUT``; empty if there is no such file."""
    try:
        found = json.loads(path.read_bytes())
    except (OSError, ValueError):
        return {}
    return found if isinstance(found, dict) else {}
