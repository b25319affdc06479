"""Reads the names of a model's classes from the notes of its ONNX file.

The key is ``labels`` or ``names``: one class per line, a JSON list, or a dictionary by index as Ultralytics writes it.
"""

import ast
from collections.abc import Mapping

KEYS = ("labels", "names")
LABELS_MAX = 1 << 20
"""Most labels read; more classes than any known model has."""


def labels_in(metadata: Mapping[str, str]) -> dict[int, str]:
    """Parse the labels in a model's metadata, by class index; empty if there are none."""
    text = next((metadata[key] for key in KEYS if metadata.get(key)), "")
    try:
        return _parse(text)
    except (TypeError, ValueError, OverflowError, SyntaxError, MemoryError, RecursionError):
        return {}


def _parse(text: str) -> dict[int, str]:
    found = ast.literal_eval(text.strip()) if text.lstrip().startswith(("[", "{")) else None
    if isinstance(found, dict):
        pairs = [(str(index), label) for index, label in found.items()]
        return {int(index): str(label) for index, label in pairs if index.isdecimal()}
    lines = found if isinstance(found, list) else text.splitlines()
    return {index: str(label) for index, label in enumerate(lines[:LABELS_MAX])}
