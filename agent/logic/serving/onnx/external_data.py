"""Finds the external data file that holds a model's weights, without a protobuf library.

``torch.onnx.export`` writes the weights to an external data file by default, and every model over 2 GiB needs one. ONNX
allows a tensor to name such a file by any path, and ONNX Runtime opens it relative to the current folder,
wherever its sandbox allows. So a model is given to ONNX Runtime only if all its external tensors lie in one file
with a plain name, which the caller maps into memory under that name. They must be initializers of the main graph,
because ONNX Runtime opens files for all others. A file in another format is never given to ONNX Runtime, which
checks its own format far less, for example.

Only the schema's paths that lead to a tensor are followed.

Source: onnx/onnx ``onnx/onnx.proto`` (ModelProto, GraphProto, NodeProto, AttributeProto, TensorProto,
SparseTensorProto, FunctionProto, TrainingInfoProto); Protocol Buffers "Encoding".
"""

import mmap
import re
from collections.abc import Iterator, Mapping
from typing import Final

from agent.foundation.errors import Malformed, Refused
from agent.foundation.frozen_struct import Struct
from agent.logic.serving.onnx.protobuf_wire_format import Content, DecodeError, Kind, fields

DEPTH_MAX = 100
"""Nesting limit, as in protobuf's own parsers."""

_LEADS_TO: Final[Mapping[str, Mapping[int, str]]] = {
    "model": {7: "graph", 20: "training", 25: "function"},
    "training": {1: "graph", 2: "graph"},
    "function": {7: "node", 11: "attribute"},
    "graph": {1: "node", 5: "tensor", 15: "sparse"},
    "node": {5: "attribute"},
    "attribute": {5: "tensor", 6: "graph", 10: "tensor", 11: "graph", 22: "sparse", 23: "sparse"},
    "sparse": {1: "tensor", 2: "tensor"},
    "tensor": {},
}
_GRAPH, _NAME, _RAW_DATA, _EXTERNAL_DATA, _DATA_LOCATION = 7, 8, 9, 13, 14
"""Field numbers: the first of ModelProto, the others of TensorProto."""
_DATA_TYPE, _FLOAT_DATA, _DOUBLE_DATA = 2, 4, 10
"""Further fields of TensorProto."""
_EXTERNAL: Final = 1
"""``TensorProto.DataLocation.EXTERNAL``."""
_DEPTH_OF_INITIALIZER: Final = 2
"""Model, graph, tensor; all other tensors lie deeper."""
_KEYS: Final = frozenset({"location", "offset", "length", "checksum"})
_TEXT_BYTES_MAX: Final = 256
"""One byte more than a file's name can have."""
_FILE_NAME: Final = re.compile(r"(?!\.{1,2}$)[^/\\\0\ufffd]{1,255}")
_NUMBER: Final = re.compile("[0-9]{1,18}")
_ONE_FILE: Final = (
    "write all weights to one file beside the model: onnx.save(onnx.load('model.onnx'), 'new/model.onnx',"
    " save_as_external_data=True, location='model.onnx.data')"
)
_MEND: Final = "name the .onnx file itself; if this is it, copy, download or export it again"


class WeightsFile(Struct):
    """The external data file of a model."""

    name: str
    """As the model's tensors call it; never a path."""
    bytes_min: int
    """Where its last tensor ends."""


def weights_file(content: bytes | bytearray | memoryview | mmap.mmap) -> WeightsFile | None:
    """Return the external data file that a model needs; None if it needs none.

    Raises:
        Malformed: not an ONNX file.
        Refused: a tensor's data lies elsewhere than in one file beside the model; the text names the tensor.
    """
    try:
        return _find(memoryview(content))
    except DecodeError as error:
        raise Malformed("the file is no ONNX model", why=str(error), mend=_MEND) from None


def _find(view: memoryview) -> WeightsFile | None:
    if _GRAPH not in {number for number, _, _, _ in fields(view, 0, len(view))}:
        raise DecodeError("it holds no graph")
    found: WeightsFile | None = None
    for start, end, depth in _tensor_messages(view):
        one = _external(view, start, end, is_initializer=depth == _DEPTH_OF_INITIALIZER)
        if one is not None and found is not None:
            if one.name != found.name:
                names = " and ".join(sorted(f"{name.name!r:.80}" for name in (one, found)))
                raise Refused(
                    f"the model has its weights in several files, such as {names}",
                    why="a model has at most two files: the graph and its weights",
                    mend=_ONE_FILE,
                )
            one = WeightsFile(one.name, max(one.bytes_min, found.bytes_min))
        found = one or found
    return found


def _tensor_messages(view: Content) -> Iterator[tuple[int, int, int]]:
    """Yield start, end and depth of each ``TensorProto`` of a model."""
    waiting = [("model", 0, len(view), 0)]
    while waiting:
        kind, start, end, depth = waiting.pop()
        if depth > DEPTH_MAX:
            raise DecodeError(f"its messages are nested more than {DEPTH_MAX} deep")
        if kind == "tensor":
            yield start, end, depth
            continue
        leads_to = _LEADS_TO[kind]
        for number, form, begin, stop in fields(view, start, end):
            inner = leads_to.get(number)
            if inner is not None and form is not Kind.FIXED:
                if form is Kind.NUMBER:
                    raise DecodeError("a message is a number")
                waiting.append((inner, begin, stop, depth + 1))


def _external(view: memoryview, start: int, end: int, *, is_initializer: bool) -> WeightsFile | None:
    """Return where a tensor's data lies; None if it is in the model."""
    name, location, has_own_data = "", 0, False
    entries: list[tuple[str, str]] = []
    for number, form, begin, stop in fields(view, start, end):
        if number == _NAME and form is Kind.BYTES:
            name = _text(view, begin, stop)
        elif number == _EXTERNAL_DATA and form is Kind.BYTES:
            entries.append(_entry(view, begin, stop))
        elif number == _DATA_LOCATION:
            location = stop
        has_own_data |= number == _RAW_DATA
    if not entries and not location:
        return None
    given = dict(entries)
    path = given.get("location", "")
    offset, length = given.get("offset", "0"), given.get("length", "0")
    if (
        is_initializer
        and location == _EXTERNAL
        and not has_own_data
        and len(given) == len(entries)
        and given.keys() <= _KEYS
        and _FILE_NAME.fullmatch(path)
        and _NUMBER.fullmatch(offset)
        and _NUMBER.fullmatch(length)
    ):
        return WeightsFile(path, int(offset) + int(length))
    raise Refused(
        f"tensor {name!r:.80} has its data in another file ({path!r:.80}) that cannot be published",
        why="only weights of the main graph may be in an external data file, which must lie beside the model",
        mend=_ONE_FILE,
    )


def _entry(view: Content, start: int, end: int) -> tuple[str, str]:
    """Return key and value of a ``StringStringEntryProto``."""
    found = {
        number: _text(view, begin, stop) for number, form, begin, stop in fields(view, start, end) if form is Kind.BYTES
    }
    return found.get(1, ""), found.get(2, "")


def _text(view: Content, start: int, end: int) -> str:
    return bytes(view[start : min(end, start + _TEXT_BYTES_MAX)]).decode("utf-8", "replace")


class TensorData(Struct):
    """Where the numbers of a tensor are."""

    name: str
    data_type: int
    """A ``TensorProto.DataType``."""
    is_external: bool
    start: int
    """In the external data file, or else in the model's own."""
    length: int | None
    """None: the model does not say, which it need not for external data."""


def tensor_data(content: Content) -> Iterator[TensorData]:
    """Yield the tensors of a model whose numbers are in one piece, without reading those. Nothing is checked.

    Raises:
        DecodeError: not an ONNX file.
    """
    for start, end, _ in _tensor_messages(content):
        name, data_type, own, given = "", 0, None, dict[str, str]()
        for number, form, begin, stop in fields(content, start, end):
            if form is not Kind.BYTES:
                data_type = stop if number == _DATA_TYPE else data_type
            elif number == _NAME:
                name = _text(content, begin, stop)
            elif number in (_RAW_DATA, _FLOAT_DATA, _DOUBLE_DATA):
                own = range(begin, stop)
            elif number == _EXTERNAL_DATA:
                given.update([_entry(content, begin, stop)])
        offset, length = given.get("offset", "0"), given.get("length", "")
        if own is not None:
            yield TensorData(name, data_type, False, own.start, len(own))
        elif given and _NUMBER.fullmatch(offset):
            yield TensorData(name, data_type, True, int(offset), int(length) if _NUMBER.fullmatch(length) else None)
