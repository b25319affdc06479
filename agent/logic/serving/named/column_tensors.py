"""Reads and writes a column as a tensor of the Open Inference Protocol, whose shape is [n] or [n, 1].

Source: the content types ``pd``, ``str`` and ``pd_json`` of MLServer's ``PandasCodec``.
"""

import struct
from array import array
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import orjson

from agent.foundation.errors import UsageError
from agent.logic.serving.datatypes import ARRAY_CODES, DATATYPES
from agent.logic.serving.json_with_nan import read_json
from agent.logic.serving.named.input_conversion import Message
from agent.logic.serving.plain_input_conversion import parsed_json
from agent.logic.serving.plain_output_conversion import half_floats

TAKES_COLUMNS: Final = "atoll.takes_columns"
"""In a model's metadata: the asked site takes named columns through ``infer``."""
DATA_FRAME: Final = "pd"
JSON_CELLS: Final = "pd_json"
"""Each element is a text of JSON. MLServer sends a column of objects in this way, unless all are texts."""
_CODES: Final = {**ARRAY_CODES, "UINT16": "H", "UINT32": "I", "UINT64": "Q"}
_LENGTH: Final = struct.Struct("<I")


def read_parameters(owner: Mapping[str, Any]) -> dict[str, Any]:
    """Return the parameters of a request or tensor. MLServer's clients may write null for none."""
    parameters = owner.get("parameters") or {}
    if not isinstance(parameters, dict):
        raise UsageError("parameters are not a JSON object")
    return parameters


def read_length(tensor: Mapping[str, Any]) -> int:
    """Return the number of rows that a tensor declares."""
    match tensor.get("shape"):
        case [int(rows)] | [int(rows), 1] if rows >= 0:
            return rows
    why = f"expected [n] or [n, 1], given {tensor.get('shape')!r:.80}"
    raise UsageError(f"wrong shape of column {tensor['name']!r:.80}", why=why)


def read_tensors(tensors: Sequence[Mapping[str, Any]], binary: memoryview) -> dict[str, Sequence[Any]]:
    """Return the values of each tensor, as JSON has them; raise ``UsageError`` if one is not what it declares."""
    columns = {}
    for tensor in tensors:
        name = tensor["name"]
        if name in columns:
            raise UsageError(f"column {name!r:.80} is given twice")
        size = read_parameters(tensor).get("binary_data_size")
        if (size is None) == ("data" not in tensor):
            raise UsageError(f"column {name!r:.80} needs either data or parameters.binary_data_size")
        if size is not None and (type(size) is not int or not 0 <= size <= len(binary)):
            raise UsageError(f"binary_data_size of column {name!r:.80} does not fit the body")
        try:
            columns[name] = _read_values(tensor, binary[:size])
        except (ValueError, struct.error) as error:
            raise UsageError(f"column {name!r:.80} cannot be read", why=str(error)) from None
        binary = binary[size or 0 :]
    if binary:
        raise UsageError(f"{len(binary)} bytes follow the last column")
    return columns


def _read_values(tensor: Mapping[str, Any], content: memoryview) -> Sequence[Any]:
    count = read_length(tensor)
    if "data" in tensor:
        values = _read_data(tensor["data"], is_matrix=len(tensor["shape"]) > 1)
    else:
        values = _read_binary(content, str(tensor.get("datatype")), count)
    if read_parameters(tensor).get("content_type") == JSON_CELLS and len(values) == count:
        if {*map(type, values)} != {str}:
            raise ValueError(f"{JSON_CELLS} takes texts")
        values = parsed_json(f"[{','.join(values)}]".encode())
    if len(values) != count:
        raise ValueError(f"its shape takes {count} values, given {len(values)}")
    return values


def _read_data(data: object, *, is_matrix: bool) -> Sequence[Any]:
    if not isinstance(data, list):
        raise ValueError("its data is not a list")  # noqa: TRY004 - the sender's mistake, like the others
    if is_matrix and all(isinstance(row, list) and len(row) == 1 for row in data):
        return [value for (value,) in data]
    return data


def _read_binary(content: memoryview, datatype: str, count: int) -> Sequence[Any]:
    if datatype == "BYTES":
        return [*_read_texts(bytes(content), count)]
    if datatype not in DATATYPES:
        raise ValueError(f"unknown datatype {datatype!r:.40}")
    size = count * DATATYPES[datatype].element_bytes
    if len(content) != size:
        raise ValueError(f"its shape takes {size} bytes, given {len(content)}")
    if datatype == "BOOL":
        if bytes(content).translate(None, b"\0\1"):
            raise ValueError("a value is neither 0 nor 1 (BOOL)")
        return [*map(bool, content)]
    if datatype in _CODES:
        return array(_CODES[datatype], bytes(content))
    return half_floats(bytes(content), datatype)


def _read_texts(content: bytes, count: int) -> Iterator[str]:
    end = 0
    for _ in range(count):
        start = end + _LENGTH.size
        end = start + _LENGTH.unpack_from(content, end)[0]
        yield content[start:end].decode()
    if end != len(content):
        raise ValueError(f"its texts take {end} bytes, given {len(content)}")


def read_outputs(response: Message) -> dict[str, Sequence[Any]]:
    """Return the columns of a site's response."""
    header = response.body[: response.json_bytes]
    return read_tensors(read_json(header)["outputs"], memoryview(response.body)[len(header) :])


def write_tensor(values: list[Any], *, is_binary: bool) -> tuple[dict[str, Any], bytes]:
    """Return a tensor without its name and shape, and what it adds to the binary part of the body."""
    types = {*map(type, values)}
    parameters: dict[str, Any] = {}
    datatype = "BYTES"
    if types == {float}:
        datatype = "FP64"
    elif types == {bool}:
        datatype = "BOOL"
    elif types == {int} and max(values) <= DATATYPES["INT64"].high:
        datatype = "INT64"
    elif types == {str}:
        parameters["content_type"] = "str"
    else:
        parameters["content_type"] = JSON_CELLS
        values = [orjson.dumps(value).decode() for value in values]
    tensor = {"datatype": datatype, "parameters": parameters}
    if not is_binary:
        return {**tensor, "data": values}, b""
    if datatype == "BYTES":
        written = {text: _LENGTH.pack(len(text.encode())) + text.encode() for text in {*values}}
        content = b"".join(map(written.__getitem__, values))
    else:
        content = struct.pack(f"{len(values)}{_CODES[datatype]}", *values)
    parameters["binary_data_size"] = len(content)
    return tensor, content
