"""Turns Python's values into requests. It knows those of numpy, pandas and Pillow without importing them."""

import io
import json
import math
import os
import re
import sys
from base64 import b64encode
from collections.abc import Mapping
from datetime import date
from decimal import Decimal
from numbers import Number
from pathlib import Path
from typing import Any
from uuid import UUID

from agent.cli.shared.text_files import unreadable
from agent.foundation.errors import UsageError
from agent.foundation.loaded_classes import is_a
from agent.logic.bundles.cell_values import EXACT_MAX

JSON = "application/json"
PNG_MODES = ("1", "L", "LA", "P", "RGB", "RGBA", "I;16")


def body_of(inputs: object) -> tuple[bytes, str]:
    """Return the body of a request, and its type."""
    if (content := _file(inputs)) is not None:
        return content, "application/octet-stream"
    return json.dumps(inputs, default=_plain).encode(), JSON


def is_missing(value: object) -> bool:
    """Whether the value is None, NaN, NaT or pandas' NA."""
    pandas = sys.modules.get("pandas")
    return value is None or (pandas.isna(value) is True if pandas else isinstance(value, float) and math.isnan(value))


def key_text(value: Any) -> str:
    """Return a person's key or a request's id as text; pandas often turns 17 into 17.0."""
    is_whole = hasattr(value, "is_integer") and value.is_integer()
    text = str(int(value) if is_whole else value)
    if is_missing(value) or not (text and text.isprintable()) or not isinstance(value, str | Number | UUID):
        raise UsageError(f"{value!r:.80} cannot name a request or a person", mend="give a text or a number")
    return text


def request_id(value: object) -> str:
    """Return a valid id. A site would replace any other, and later feedback would not find its request."""
    if not re.fullmatch(r"[\w.:-]{1,64}", text := key_text(value), re.ASCII):
        raise UsageError(f"{text!r:.80} cannot be a request's id", mend="use up to 64 letters, digits and . _ - :")
    return text


def row_of(cells: Any) -> dict[str, Any]:
    """Return the cells of a mapping or Series, with None for each gap."""
    return {str(name): None if is_missing(cell) else cell for name, cell in cells.items()}


def _plain(value: Any) -> object:
    if (content := _file(value)) is not None:
        return b64encode(content).decode()
    if is_missing(value):
        return None
    is_row = is_a(value, "pandas", "Series") and all(isinstance(name, str) for name in value.index)
    if is_row or isinstance(value, Mapping):
        return row_of(value)
    if isinstance(value, date) or is_a(value, "numpy", "datetime64"):
        return None if str(value) == "NaT" else str(value).replace(" ", "T")
    return _plain_numbers(value)


def _plain_numbers(value: Any) -> object:
    if is_a(value, "pandas", "Timedelta"):
        return str(value)
    if isinstance(value, Decimal):
        is_long_integer = value.is_finite() and EXACT_MAX <= abs(value) < 2**64 and value == int(value)
        return int(value) if is_long_integer else float(value)
    if is_a(value, "numpy", "ndarray") and value.dtype.kind == "M":  # ``tolist`` would turn nanoseconds into integers
        return [*value] if value.ndim else value[()]
    if hasattr(value, "toarray"):  # a sparse matrix
        value = value.toarray()
    if hasattr(value, "tolist"):
        return value.tolist()
    mend = "give a text, a Path, bytes, an image, a list, a dict, an array or a DataFrame of pandas"
    raise UsageError(f"a {type(value).__name__} cannot be sent here", mend=mend)


def _file(value: Any) -> bytes | None:
    if isinstance(value, os.PathLike):
        try:
            return Path(value).expanduser().read_bytes()
        except OSError as error:
            raise unreadable(str(value), error) from None
    if is_a(value, "PIL.Image", "Image"):  # without loss, and with the orientation that its file had
        value.save(file := io.BytesIO(), "PNG" if value.mode in PNG_MODES else "TIFF", exif=value.getexif())
        return file.getvalue()
    return bytes(value) if isinstance(value, bytes | bytearray) else None
