"""Finds the key of a person in a request as the application has sent it, whatever the model makes of that field."""

import struct
from codecs import BOM_UTF8
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from agent.foundation.errors import AtollError
from agent.logic.bundles.column_kinds import column_name
from agent.logic.bundles.persons import written_key
from agent.logic.serving.datatypes import ARRAY_CODES
from agent.logic.serving.form_data import MULTIPART, read_multipart, read_urlencoded
from agent.logic.serving.json_with_nan import read_json
from agent.logic.serving.named.csv_rows import is_csv, is_uploaded_csv, read_csv_column, recode_csv
from agent.logic.serving.plain_input_conversion import is_too_much_json

_CODES: Final = {**ARRAY_CODES, "UINT16": "H", "UINT32": "I", "UINT64": "Q"}
_UNREADABLE: Final = (AtollError, AttributeError, LookupError, TypeError, ValueError, RecursionError, struct.error)


def keys_in(body: bytes, content_type: str | None, header_bytes: int | None, field: str) -> list[str]:
    """Return the values of a field in their order. Without ``content_type``, the body is one for ``infer``."""
    with suppress(*_UNREADABLE):
        if content_type is None:
            return [*map(written_key, _of_tensors(body, header_bytes, field))]
        if content_type.lower().startswith(MULTIPART):
            form = read_multipart(body, content_type)
            if is_uploaded_csv(form) and column_name(form[0].name) != field:
                return keys_in(form[0].content, "", None, field)
        elif body.removeprefix(BOM_UTF8).lstrip()[:1] in (b"{", b"["):
            return [*map(written_key, _of_json(_parsed(body), field))]
        elif is_csv(body, content_type):
            return [*map(written_key, read_csv_column(recode_csv(body, content_type), field))]
        else:
            form = read_urlencoded(body)
        return [written_key(part.content) for part in form if column_name(part.name) == field]
    return []


def id_in(body: bytes, header_bytes: int | None) -> str:
    """Return the ``id`` in a body for ``infer``."""
    with suppress(*_UNREADABLE):
        return written_key(_parsed(body[:header_bytes])["id"])
    return ""


def _parsed(text: bytes) -> Any:
    return None if is_too_much_json(text) else read_json(text)


def _of_json(value: Any, field: str, *, is_named: bool = False) -> Iterator[Any]:
    if isinstance(value, list):
        if is_named or (value and isinstance(value[0], dict)):
            for item in value:
                yield from _of_json(item, field, is_named=is_named)
    elif is_named:
        yield value
    elif isinstance(value, dict):
        named = [cell for name, cell in value.items() if column_name(name) == field]
        for cell in named or value.values():
            yield from _of_json(cell, field, is_named=bool(named))


def _of_tensors(body: bytes, header_bytes: int | None, field: str) -> Iterator[Any]:
    header = _parsed(body[:header_bytes])
    end = header_bytes or 0
    for tensor in header["inputs"]:
        start = end
        end = end + (tensor.get("parameters") or {}).get("binary_data_size", 0)
        if column_name(tensor["name"]) != field:
            continue
        if "data" in tensor:
            yield from _of_json(tensor["data"], field, is_named=True)
        elif tensor["datatype"] != "BYTES":
            yield from (value for (value,) in struct.iter_unpack(f"<{_CODES[tensor['datatype']]}", body[start:end]))
        else:
            while start < end:
                (length,) = struct.unpack_from("<I", body, start)
                start += 4 + length
                yield body[start - length : start]
        return
    yield from _of_json(header.get("parameters"), field)
