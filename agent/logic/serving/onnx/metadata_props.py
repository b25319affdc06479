"""Reads and adds the notes of an ONNX file (``metadata_props``), without parsing the model.

Source: onnx/onnx ``onnx/onnx.proto`` (ModelProto, StringStringEntryProto); Protocol Buffers "Encoding".
"""

import mmap
from collections.abc import Mapping

from agent.foundation.errors import Malformed
from agent.logic.serving.onnx.protobuf_wire_format import DecodeError, Kind, delimited, fields

NOTES_MAX = 1000
"""Most notes that are read; exporters write about ten."""

_NOTES, _KEY, _VALUE = 14, 1, 2
"""Field numbers: the first of ModelProto, the others of StringStringEntryProto."""


def read_notes(content: bytes | mmap.mmap) -> dict[str, str]:
    """Return the notes by key.

    Raises:
        Malformed: not an ONNX file.
    """
    with memoryview(content) as view:
        try:
            found: dict[str, str] = {}
            for number, kind, start, end in fields(view, 0, len(view)):
                if number == _NOTES and kind is Kind.BYTES and len(found) < NOTES_MAX:
                    entry = {
                        part: bytes(view[begin:stop]).decode("utf-8", "replace")
                        for part, form, begin, stop in fields(view, start, end)
                        if form is Kind.BYTES
                    }
                    found[entry.get(_KEY, "")] = entry.get(_VALUE, "")
        except DecodeError as error:
            raise Malformed("the file is no ONNX model", why=str(error)) from None
    return found


def encoded_notes(notes: Mapping[str, str]) -> bytes:
    """Return what adds the notes to a model when it is appended to its file."""
    pieces = []
    for key, value in notes.items():
        pieces += delimited(_NOTES, *delimited(_KEY, key.encode()), *delimited(_VALUE, value.encode()))
    return b"".join(pieces)
