"""Text and JSON Lines. The shards of both have one JSON object a line, and are compressed with Zstandard."""

import json
from abc import abstractmethod
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cached_property
from io import BufferedReader
from itertools import chain
from typing import Any, Final

import orjson
import zstandard

from agent.drivers.datasets.sharding.chat_checks import check_chat
from agent.drivers.datasets.sharding.column_checks import ColumnChecks
from agent.drivers.datasets.sharding.format_interface import (
    BLOCK_BYTES,
    PASSAGE_CHARS,
    SAMPLE_BYTES_MAX,
    Block,
    SampleFormat,
)
from agent.drivers.datasets.sharding.source_files import SourceFile
from agent.drivers.datasets.sharding.text_lines import read_lines
from agent.foundation.errors import UsageError
from agent.foundation.text_file_encoding import INVISIBLE
from agent.logic.bundles.column_kinds import FLOAT32_EXACT_MAX
from agent.logic.datasets.index import TEXT, ColumnKind, DatasetColumn, DatasetIndex, Shard

LIST_CHARS_MAX: Final = 256 << 20
"""A JSON list is read as a whole, and then takes several times its size."""
_KINDS: Final[dict[type, ColumnKind]] = {
    str: "text",
    int: "integer",
    float: "number",
    bool: "boolean",
    list: "nested",
    dict: "nested",
}
_INT64: Final = range(-(1 << 63), 1 << 63)
_BLANK: Final = INVISIBLE + " \t\n"

Lines = Iterator[tuple[int, str]]


class _LineFormat(SampleFormat[list[bytes]]):
    def read(self, source: SourceFile, file: BufferedReader) -> Iterator[Block[list[bytes]]]:
        lines: list[bytes] = []
        size = 0
        for line in self._encode_samples(source.name, file):
            lines.append(line)
            size += len(line)
            if size >= BLOCK_BYTES:
                yield Block(lines, len(lines), size)
                lines, size = [], 0
        if lines:
            yield Block(lines, len(lines), size)

    @abstractmethod
    def _encode_samples(self, name: str, file: BufferedReader) -> Iterator[bytes]: ...

    def pick(self, samples: list[bytes], positions: Sequence[int]) -> Block[list[bytes]]:
        return _as_block([samples[position] for position in positions])

    def merge(self, blocks: Sequence[Block[list[bytes]]]) -> Block[list[bytes]]:
        return _as_block([line for block in blocks for line in block.samples])

    def join(self, parts: Sequence[list[bytes]]) -> bytes:
        return zstandard.compress(b"\n".join(chain.from_iterable(parts)))

    def read_spilled(self, data: bytes) -> Iterator[Block[list[bytes]]]:
        yield _as_block(zstandard.decompress(data).split(b"\n"))


def _as_block(lines: list[bytes]) -> Block[list[bytes]]:
    return Block(lines, len(lines), sum(map(len, lines)))


class TextFormat(_LineFormat):
    """A sample is a passage, a line, a paragraph or a file. None is blank, or has text of two files."""

    def _encode_samples(self, name: str, file: BufferedReader) -> Iterator[bytes]:
        unit = self.options.sample or "passage"
        if unit == "passage":
            chars_max = self.options.passage_chars or PASSAGE_CHARS
            texts = _cut_passages(read_lines(name, file, chars_max), chars_max)
        else:
            texts = _join_lines(name, read_lines(name, file, SAMPLE_BYTES_MAX + 1), unit)
        return (orjson.dumps({TEXT: text}) for text in texts if text.strip(_BLANK))

    def index(self, shards: tuple[Shard, ...]) -> DatasetIndex:
        """See ``SampleFormat``."""
        return DatasetIndex("text", shards, (DatasetColumn(TEXT, "text"),))


def _cut_passages(lines: Lines, chars_max: int) -> Iterator[str]:
    """Cut after the last paragraph, line or word that ends in the second half of a passage."""
    parts: list[str] = []
    chars = 0
    for _, line in lines:
        parts.append(line)
        chars += len(line)
        while chars > chars_max:
            text = "".join(parts)
            ends = (text.rfind(mark, chars_max // 2, chars_max) for mark in ("\n\n", "\n", " "))
            end = next((at + width for at, width in zip(ends, (2, 1, 1), strict=True) if at >= 0), chars_max)
            yield text[:end]
            parts, chars = [text[end:]], chars - end
    yield "".join(parts)


def _join_lines(name: str, lines: Lines, unit: str) -> Iterator[str]:
    parts: list[str] = []
    chars = 0
    for number, line in lines:
        if (chars := chars + len(line)) > SAMPLE_BYTES_MAX:
            raise _too_long(name, number, "cut the text with --sample passage")
        is_separator = unit == "paragraph" and not line.strip()
        if not is_separator:
            parts.append(line)
        if is_separator or unit == "line":
            yield "".join(parts).removesuffix("\n")
            parts, chars = [], 0
    yield "".join(parts) if unit == "file" else "".join(parts).removesuffix("\n")


def _too_long(name: str, number: int, mend: str) -> UsageError:
    why = f"the limit is {SAMPLE_BYTES_MAX >> 20} MiB"
    return UsageError(f"{name} line {number} belongs to too large a sample", why=why, mend=mend)


class JsonLinesFormat(_LineFormat):
    """A sample is an object on a line of its own, or in the one list that a file holds."""

    @cached_property
    def _columns(self) -> ColumnChecks:
        return ColumnChecks(self.options.columns)

    def _encode_samples(self, name: str, file: BufferedReader) -> Iterator[bytes]:
        columns, wanted = self._columns, self.options.columns
        rows, filled, nulls = 0, Counter[str](), Counter[str]()
        for place, text, parsed in _read_objects(name, read_lines(name, file, LIST_CHARS_MAX + 1)):
            record = {key: parsed[key] for key in wanted if key in parsed} if wanted else parsed
            if not record:
                lacks = f"has none of the columns {', '.join(wanted)}" if wanted else "is an empty object"
                raise UsageError(f"{place} {lacks}", mend="remove it, or check --columns")
            for key, value in record.items():
                kind = "number" if type(value) is int and value not in _INT64 else _KINDS.get(type(value))
                if kind is None or kind != columns.kinds.get(key):
                    columns.note_kind(key, kind, place)
                if kind in ("integer", "number") and abs(value) > FLOAT32_EXACT_MAX:
                    columns.note_numbers(key, [value])
                elif kind == "nested":
                    check_chat(place, key, value)
                (filled if kind else nulls)[key] += 1
            rows += 1
            yield (text if text and not wanted else json.dumps(record, ensure_ascii=False)).encode()
        columns.note_file(name, rows, filled + nulls, filled)

    def index(self, shards: tuple[Shard, ...]) -> DatasetIndex:
        """See ``SampleFormat``."""
        self.notes.extend(self._columns.describe_gaps())
        return DatasetIndex("jsonl", shards, self._columns.list_columns())


def _read_objects(name: str, lines: Lines) -> Iterator[tuple[str, str, dict[str, Any]]]:
    """Yield each object with its place, and with its text if it has a line of its own."""
    is_first = True
    for number, line in lines:
        if not (text := line.strip(_BLANK)):
            continue
        if is_first and text.startswith("["):
            for item, parsed in enumerate(_parse(name, number, _read_list(name, line, lines)), start=1):
                yield f"{name} item {item}", "", _require_object(f"{name} item {item}", parsed)
            return
        if len(text) > SAMPLE_BYTES_MAX:
            raise _too_long(name, number, "write one object a line")
        is_first, place = False, f"{name} line {number}"
        yield place, text, _require_object(place, _parse(name, number, text))


def _read_list(name: str, first: str, lines: Lines) -> str:
    parts = []
    chars = 0
    for _, line in chain([(0, first)], lines):
        parts.append(line)
        if (chars := chars + len(line)) > LIST_CHARS_MAX:
            raise UsageError(
                f"{name} is a JSON list of more than {LIST_CHARS_MAX >> 20} MiB",
                mend="write one object a line, as jq -c '.[]' does",
            )
    return "".join(parts).strip(_BLANK)


def _parse(name: str, first_line: int, text: str) -> Any:
    try:
        return orjson.loads(text)
    except orjson.JSONDecodeError as error:
        line, why = first_line + error.lineno - 1, error.msg
    try:
        parsed = json.loads(text)  # also takes NaN, which Python writes
        json.dumps(parsed, ensure_ascii=False).encode()  # but half of a character would stop a tokenizer
    except (RecursionError, ValueError):
        mend = 'write one object a line, such as {"text": "Hello"}'
        raise UsageError(f"{name} line {line} is not valid JSON", why=why, mend=mend) from None
    return parsed


def _require_object(place: str, parsed: object) -> dict[str, Any]:
    if not isinstance(parsed, dict):
        raise UsageError(f"{place} is not a JSON object", mend='write one object a line, such as {"text": "Hello"}')
    return parsed
