"""Reads the small files of a model's folder from Hugging Face, and checks that its weights are complete."""

import json
import os
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from agent.cli.shared.text_files import unreadable
from agent.drivers.model_files.non_onnx_file_detection import wrong_file_type
from agent.drivers.model_files.safetensors_files import weight_files
from agent.foundation.errors import UsageError

HEADER_BYTES_MAX = 100_000_000
"""Of a safetensors file, by its specification."""


class StoredTensor(NamedTuple):
    """An entry in the header of a safetensors file."""

    dtype: str
    shape: tuple[int, ...]


def read_json(path: Path, kind: type = dict) -> Any:
    """Return the JSON object in a file, or the list if ``kind`` is ``list``; empty if there is no such file.

    Raises:
        UsageError: the file is damaged. Without its settings, the model would give other answers.
    """
    if not os.path.lexists(path):
        return kind()
    try:
        found = json.loads(path.read_text("utf-8"))
    except OSError as error:
        raise unreadable(path, error) from None
    except (ValueError, RecursionError) as error:
        why = f"it is no JSON: {error}"
    else:
        if isinstance(found, kind):
            return found
        why = f"it holds no JSON {'object' if kind is dict else 'list'}"
    raise UsageError(f"{path} cannot be read", why=why, mend="download it again")


def config_if_any(folder: Path) -> dict[str, Any]:
    """Return ``config.json`` of a folder that may be anything, such as Python code with a file of this name."""
    try:
        return dict(read_json(folder / "config.json"))
    except UsageError:
        return {}


def architecture_of(config: dict[str, Any]) -> str:
    """Return the class that a ``config.json`` names; empty if it names none."""
    names = config.get("architectures")
    return str(names[0]) if isinstance(names, list) and names else ""


def checked_weights(folder: Path) -> set[str]:
    """Return the names of the model's tensors.

    Raises:
        UsageError: files are missing or cut off, which the converters would report as an unknown architecture.
    """
    return {name for file in weight_files(folder) for name in tensor_names(file)}


def tensor_names(path: Path) -> list[str]:
    """Return the names of the tensors in a safetensors file; raises as ``read_tensors``."""
    return [*read_tensors(path)]


def read_tensors(path: Path) -> dict[str, StoredTensor]:
    """Return what the header of a safetensors file says of each tensor.

    Raises:
        UsageError: it is no such file, or not the whole one.
    """
    try:
        with path.open("rb") as file:
            if (tensors := _read_header(file)) is not None:
                return tensors
            other = wrong_file_type(file)
    except OSError as error:
        raise unreadable(path, error) from None
    why, mend = "it is cut off or damaged", "download it again"
    if other is not None and "safetensors" not in other.kind:
        why, mend = f"it is {other.kind}", other.mend
    raise UsageError(f"the weights in {path} cannot be read", why=why, mend=mend)


def _read_header(file: BinaryIO) -> dict[str, StoredTensor] | None:
    """Return the tensors that the header names; None unless the file holds them all."""
    length = int.from_bytes(file.read(8), "little")
    if length > HEADER_BYTES_MAX:
        return None
    try:
        header = json.loads(file.read(length))
        ends = {name: tensor["data_offsets"][1] for name, tensor in header.items() if name != "__metadata__"}
        is_whole = 8 + length + max(ends.values(), default=0) <= file.seek(0, os.SEEK_END)
        tensors = {name: StoredTensor(str(header[name]["dtype"]), (*map(int, header[name]["shape"]),)) for name in ends}
    except (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError):
        return None
    return tensors if is_whole else None
