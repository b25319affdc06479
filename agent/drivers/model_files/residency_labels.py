"""Writes a residency label into the metadata of an ONNX or safetensors file, and reads it.

Both formats have a place for texts that other programs ignore, so the label stays with the file under any name.
"""

import json
import mmap
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, BinaryIO, Final

from agent.drivers.model_files.file_parts import FileOfParts, FilePart
from agent.foundation.errors import Malformed
from agent.logic.serving.onnx.metadata_props import encoded_notes, read_notes
from agent.logic.training.parameter_header import ALIGNMENT, LENGTH_BYTES
from agent.logic.training.safetensors_header import HEAD_BYTES_MAX

KEY: Final = "atoll.residency"
"""Its value has the jurisdictions and groups, between commas."""
_METADATA: Final = "__metadata__"


def whole_file(path: Path) -> FileOfParts:
    """Return the file as it is."""
    return FileOfParts(b"", [FilePart(path, 0, path.stat().st_size)])


def label_graph(path: Path, residency: Sequence[str]) -> FileOfParts:
    """Return an ONNX file with the label."""
    return replace(whole_file(path), tail=encoded_notes({KEY: ",".join(residency)}))


def label_tensors(content: FileOfParts, residency: Sequence[str], **defaults: str) -> FileOfParts:
    """Return a safetensors file with the label, and with those of the ``defaults`` that its metadata lack.

    ``content`` is a ``whole_file``, or has exactly the header as its ``head``.

    Raises:
        Malformed: it is no safetensors file.
        OSError: it cannot be read.
    """
    with content.open() as file:
        header, end = _read_header(file), file.tell()
    header[_METADATA] = {**defaults, **header[_METADATA], KEY: ",".join(residency)}
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % ALIGNMENT)
    parts = content.parts if content.head else [replace(content.parts[0], start=end)]
    return FileOfParts(len(text).to_bytes(LENGTH_BYTES, "little") + text, parts)


def read_graph_label(content: bytes | mmap.mmap) -> tuple[str, ...]:
    """Return the label of an ONNX file; empty if it has none, or is no such file."""
    try:
        return _parse(read_notes(content).get(KEY, ""))
    except Malformed:
        return ()


def read_tensors_label(file: BinaryIO) -> tuple[str, ...]:
    """Return the label of a safetensors file; empty if it has none, or is no such file."""
    try:
        return _parse(str(_read_header(file)[_METADATA].get(KEY, "")))
    except Malformed:
        return ()


def _parse(text: str) -> tuple[str, ...]:
    return tuple(text.replace(",", " ").split())


def _read_header(file: BinaryIO) -> dict[str, Any]:
    """Unlike ``parse_tensor_file``, this takes tensors of any type, such as those of a quantized model."""
    length = int.from_bytes(file.read(LENGTH_BYTES), "little")
    try:
        header = json.loads(file.read(length) if length <= HEAD_BYTES_MAX else b"")
        return {**header, _METADATA: {**(header.get(_METADATA) or {})}}
    except (ValueError, TypeError, RecursionError):
        raise Malformed("it does not begin with the header of a safetensors file") from None
