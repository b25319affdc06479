"""Finds the tensors in a file of any format that sites store, reading as little of it as possible.

The formats are safetensors (Hugging Face's models, and the parameters of jobs), GGUF, and ONNX with its weights
inside, in an external data file, or joined to the graph. Files are not mapped into memory, since a disk error would
then kill the process.
"""

import json
import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final, overload

from agent.drivers.model_files import gguf_table
from agent.drivers.model_files.joined_files import graph_range
from agent.foundation.errors import Malformed
from agent.logic.distribution.tensor_layout import TensorPlace
from agent.logic.serving.onnx.external_data import tensor_data
from agent.logic.serving.onnx.protobuf_wire_format import DecodeError
from agent.logic.training.parameter_header import LENGTH_BYTES

SAFETENSORS_HEADER_BYTES_MAX: Final = 8 << 20
"""Some 60,000 tensors."""
GGUF_HEADER_BYTES: Final = (1 << 20, 24 << 20)
"""How much is read at the first try and at the second. The largest vocabularies take 15 MiB."""
GGUF_ENTRIES_MAX: Final = 60_000
"""Values and tensors together."""
ONNX_READS_MAX: Final = 2_000_000
"""Reads of single bytes and texts in a graph, about a second. A node takes 15 and a tensor 40."""

_PAGE_BYTES: Final = 4096
_SAFETENSORS_WIDTHS: Final = {"16": 2, "32": 4, "64": 8}
"""By the end of the type's name."""
_GGUF_COUNTS_AT: Final = (8, 16)
_GGUF_WIDTHS: Final = {0: 4, 1: 2, 25: 2, 26: 4, 27: 8, 28: 8, 30: 2}
"""By ``ggml_type``: F32, F16, I16, I32, I64, F64, BF16."""
_ONNX_WIDTHS: Final = {1: 4, 4: 2, 5: 2, 6: 4, 7: 8, 10: 2, 11: 8, 12: 4, 13: 8, 16: 2}
"""By ``TensorProto.DataType``: FLOAT, UINT16, INT16, INT32, INT64, FLOAT16, DOUBLE, UINT32, UINT64, BFLOAT16."""


def tensor_places(file: int, graph: int | None = None) -> list[TensorPlace]:
    """Return the tensors of an open file; none if its format is unknown, and perhaps only some if it is damaged.

    Args:
        file: its descriptor.
        graph: that of the model's first file. If this is an ONNX graph, ``file`` is its external data.

    Raises:
        OSError: a file cannot be read.
    """
    size = os.fstat(file).st_size
    if (joined := graph_range(file)) is not None:
        return _external(_FileRange(file, joined), joined.start)
    if os.pread(file, len(gguf_table.MAGIC), 0) == gguf_table.MAGIC and (found := _gguf(file, size)):
        return found
    if found := _safetensors(file):
        return found
    if graph is not None and (found := _external(_FileRange(graph, range(os.fstat(graph).st_size)), size)):
        return found
    return [place for place, is_external in _onnx(_FileRange(file, range(size))) if not is_external]


def _safetensors(file: int) -> list[TensorPlace]:
    length = int.from_bytes(os.pread(file, LENGTH_BYTES, 0), "little")
    if length > SAFETENSORS_HEADER_BYTES_MAX:
        return []
    places = []
    with suppress(ValueError, TypeError, KeyError, AttributeError, RecursionError):
        header = json.loads(os.pread(file, length, LENGTH_BYTES))
        header.pop("__metadata__", None)
        for name, entry in header.items():
            begin, end = entry["data_offsets"]
            if type(begin) is type(end) is int:
                width = _SAFETENSORS_WIDTHS.get(entry["dtype"][-2:], 1)
                places.append(TensorPlace(name, LENGTH_BYTES + length + begin, end - begin, width))
    return places


def _gguf(file: int, size: int) -> list[TensorPlace]:
    if sum(int.from_bytes(os.pread(file, 8, at), "little") for at in _GGUF_COUNTS_AT) > GGUF_ENTRIES_MAX:
        return []
    for length in GGUF_HEADER_BYTES:
        try:
            table = gguf_table.read_table(os.pread(file, min(length, size), 0))
        except Malformed:
            continue
        # Vocabularies take megabytes, and move like tensors when a value before them changes its length.
        values = [
            TensorPlace(key, place.start, place.stop - place.start, 1) for key, place in table.value_places.items()
        ]
        tensors = (
            TensorPlace(name, table.data_start + offset, -1, _GGUF_WIDTHS.get(kind, 1))
            for name, kind, offset, _ in table.tensors
        )
        return [*(value for value in values if value.length >= _PAGE_BYTES), *_up_to_the_next(tensors, size)]
    return []


def _external(graph: "_FileRange", size: int) -> list[TensorPlace]:
    return _up_to_the_next((place for place, is_external in _onnx(graph) if is_external), size)


def _onnx(graph: "_FileRange") -> Iterator[tuple[TensorPlace, bool]]:
    """Yield each tensor, and whether it is in the external data file."""
    with suppress(DecodeError):
        for tensor in tensor_data(graph):
            length = -1 if tensor.length is None else tensor.length
            width = _ONNX_WIDTHS.get(tensor.data_type, 1)
            yield TensorPlace(tensor.name, tensor.start, length, width), tensor.is_external


def _up_to_the_next(places: Iterable[TensorPlace], size: int) -> list[TensorPlace]:
    """Let each tensor with a length of -1 end where the next one begins."""
    ordered = sorted(places, key=lambda place: place.start)
    ends = [*(place.start for place in ordered[1:]), size]
    return [
        place._replace(length=end - place.start) if place.length < 0 else place
        for place, end in zip(ordered, ends, strict=False)
    ]


class _FileRange:
    """A range of a file as ``protobuf_wire_format.Content``, with one page in memory."""

    def __init__(self, descriptor: int, place: range) -> None:
        self._descriptor, self._place = descriptor, place
        self._page, self._page_start = b"", 0
        self._reads = 0

    def __len__(self) -> int:
        return len(self._place)

    @overload
    def __getitem__(self, at: int, /) -> int: ...
    @overload
    def __getitem__(self, at: slice, /) -> bytes: ...
    def __getitem__(self, at: int | slice, /) -> int | bytes:
        start, stop = (at, at + 1) if isinstance(at, int) else (at.start, at.stop)
        self._reads += 1
        if self._reads > ONNX_READS_MAX:
            raise DecodeError("it has too many fields")
        if not self._page_start <= start <= stop <= self._page_start + len(self._page):
            self._page = os.pread(self._descriptor, max(_PAGE_BYTES, stop - start), self._place.start + start)
            self._page_start = start
            if len(self._page) < stop - start:
                raise DecodeError("it is cut off")
        if isinstance(at, int):
            return self._page[start - self._page_start]
        return self._page[start - self._page_start : stop - self._page_start]
