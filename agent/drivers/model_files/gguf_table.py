"""Reads the metadata and the table of tensors of a GGUF file, without the package ``gguf``, which sites lack.

Source: ggml ``docs/gguf.md``.
"""

import mmap
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from agent.foundation.errors import Malformed

MAGIC: Final = b"GGUF"
LIST_MAX: Final = 1024
"""Longer lists are vocabularies, which are skipped; shorter ones have a number for each layer."""

_NUMBERS: Final = dict(zip((0, 1, 2, 3, 4, 5, 6, 7, 10, 11, 12), "BbHhIif?Qqd", strict=True))
_TEXT, _LIST = 8, 9
_VERSIONS: Final = (2, 3)
_ALIGNMENT: Final = 32
_LENGTH: Final = struct.Struct("<Q")


class GgufTensor(NamedTuple):
    """An entry of the table."""

    name: str
    kind: int
    """A number of ``ggml_type``."""
    offset: int
    """From ``GgufTable.data_start``."""
    shape: tuple[int, ...]
    """In the order of ggml: a matrix has its inputs first."""


@dataclass(frozen=True, slots=True)
class GgufTable:
    """All that precedes the data of the tensors."""

    values: Mapping[str, Any]
    value_places: Mapping[str, range]
    """Where each value is in the file."""
    tensors: tuple[GgufTensor, ...]
    end: int

    @property
    def data_start(self) -> int:
        """Position of the first tensor's data."""
        given = self.values.get("general.alignment")
        alignment = given if isinstance(given, int) and given > 0 else _ALIGNMENT
        return self.end + -self.end % alignment


def read_table(content: bytes | mmap.mmap) -> GgufTable:
    """Read the beginning of a file.

    Raises:
        Malformed: it is not a GGUF file, or ``content`` ends before the table does.
    """
    if content[: len(MAGIC)] != MAGIC:
        raise Malformed("it is not a GGUF file")
    try:
        return _Reader(content).table()
    except (struct.error, KeyError, OverflowError):
        raise Malformed("its header is cut off or damaged") from None


class _Reader:
    """Every step reads at least one byte, and fails at the end of the content."""

    def __init__(self, content: bytes | mmap.mmap) -> None:
        self._content, self._at = content, len(MAGIC)

    def table(self) -> GgufTable:
        version, count, keys = self._take("IQQ")
        if version not in _VERSIONS:
            raise Malformed(f"it has version {version} of the format, and not 2 or 3")
        values, places, tensors = {}, {}, []
        for _ in range(keys):
            key, start = self._text(), self._at
            values[key] = self._value(*self._take("I"))
            places[key] = range(start, self._at)
        for _ in range(count):
            name = self._text()
            (dimensions,) = self._take("I")
            shape = self._take(f"{dimensions}Q")
            kind, offset = self._take("IQ")
            tensors.append(GgufTensor(name, kind, offset, shape))
        return GgufTable(values, places, tuple(tensors), self._at)

    def _take(self, form: str) -> tuple[Any, ...]:
        found = struct.unpack_from(f"<{form}", self._content, self._at)
        self._at += struct.calcsize(f"<{form}")
        return found

    def _text(self) -> str:
        (length,) = self._take("Q")
        self._at += length
        return self._content[self._at - length : self._at].decode("utf-8", "replace")

    def _value(self, kind: int) -> Any:
        if kind != _LIST:
            return self._text() if kind == _TEXT else self._take(_NUMBERS[kind])[0]
        kind, count = self._take("IQ")
        if kind == _TEXT:
            for _ in range(count):
                self._at += _LENGTH.size + _LENGTH.unpack_from(self._content, self._at)[0]
        elif count <= LIST_MAX:
            return self._take(f"{count}{_NUMBERS[kind]}")
        else:
            self._at += count * struct.calcsize(_NUMBERS[kind])
        return None
