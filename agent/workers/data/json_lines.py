"""Reads tables from JSON: one object a line, or a list of objects."""

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import Any

import orjson

from agent.foundation.text_file_encoding import CODE_PAGE
from agent.workers.data.column_buffer import Cell, Cells
from agent.workers.data.errors import DatasetUnreadable
from agent.workers.data.text_encoding_detection import encoding_of_file, open_text

Object = Mapping[str, object]
DIGITS_MAX = 20
"""The digits of a 64-bit number."""
SPACE_CHARS_MAX = 1000
"""Blank characters before a list."""


def read_json(path: Path, *, is_lenient: bool = False) -> Cells:
    """Return the cells of a JSON file. Lists and objects inside a cell stay JSON text.

    ``is_lenient``: a line or item that is no object is left out.

    Raises:
        DatasetUnreadable: an item is not an object; the text names the line.
    """
    # Two passes, because a name may first occur in the last object.
    encoding, skipped = encoding_of_file(path), list[str]()
    objects = _objects(path, encoding, skipped if is_lenient else None)
    names = list(dict.fromkeys(chain.from_iterable(record for _, record in objects)))
    with open_text(path, encoding) as lines:
        is_list = lines.read(SPACE_CHARS_MAX).lstrip().startswith("[")
    cells = Cells(path.name, names, "item" if is_list else "line")
    cells.has_sure_text = encoding != CODE_PAGE
    cells.skipped = skipped
    for line, found in _objects(path, encoding, [] if is_lenient else None):
        try:
            if found:
                cells.add([_cell(found.get(name)) for name in names], line)
        except RecursionError:  # orjson reads deeper nesting than Python writes
            raise _bad(path, f"{'item' if is_list else 'line'} {line}", "it is nested too deep") from None
    cells.pack()
    return cells


def cells_of_objects(objects: Sequence[Object]) -> Cells:
    """Return the cells of objects that all have the same names."""
    cells = Cells("the made-up readings", [*objects[0]], "item")
    for number, found in enumerate(objects, start=1):
        cells.add([*map(_cell, found.values())], number)
    cells.pack()
    return cells


def _objects(path: Path, encoding: str, skipped: list[str] | None) -> Iterator[tuple[int, Object]]:
    """Yield the objects with their line, or with their place in the list.

    With ``skipped``, errors are added to it instead of being raised.
    """

    @contextmanager
    def tolerant() -> Iterator[None]:
        try:
            yield
        except DatasetUnreadable as error:
            if skipped is None:
                raise
            skipped.append(f"{error.what.removeprefix('cannot read ')}: {error.why}")

    with open_text(path, encoding) as lines:
        for number, line in enumerate(lines, start=1):
            if not (text := line.strip()):
                continue
            if text.startswith("["):
                for item, found in enumerate(_parsed(path, number, text + lines.read()), start=1):
                    with tolerant():
                        yield item, _object(path, f"item {item}", found)
                return
            with tolerant():
                yield number, _object(path, f"line {number}", _parsed(path, number, text))


def _object(path: Path, place: str, found: object) -> Object:
    if not isinstance(found, dict):
        raise _bad(path, place, "it is not an object")
    return found


def _parsed(path: Path, line: int, text: str) -> Any:
    try:
        return orjson.loads(text)
    except orjson.JSONDecodeError:
        try:
            return json.loads(text, parse_int=_whole)  # also takes NaN, which Python writes
        except (RecursionError, ValueError) as error:
            raise _bad(path, f"line {line}", str(error)) from None


def _whole(digits: str) -> float:
    return int(digits) if len(digits) <= DIGITS_MAX else float(digits)


def _cell(value: object) -> Cell:
    if value is None or isinstance(value, (str, int, float)):
        return value
    return json.dumps(value, ensure_ascii=False)


def _bad(path: Path, place: str, why: str) -> DatasetUnreadable:
    return DatasetUnreadable(
        f"cannot read {path.name} {place}", why=why, mend='write one object a line, such as {"age": 34, "bmi": 22.5}'
    )
