"""Finds the formulas of an .xlsx sheet that have no result, which calamine cannot tell from empty cells.

Libraries write formulas without calculating them. openpyxl leaves out the result. XlsxWriter stores 0, and asks the
spreadsheet to calculate everything when it opens the file.

Source: ECMA-376 part 1, 18.2.2 (``calcPr``) and 18.3.1.4 (``c``).
"""

import posixpath
import re
from collections.abc import Iterator
from typing import IO, BinaryIO, Final
from xml.etree import ElementTree as ET
from zipfile import ZipFile, is_zipfile

_WORKBOOK, _RELATIONS = "xl/workbook.xml", "xl/_rels/workbook.xml.rels"
_FORMULA: Final = re.compile(rb"[<:]f[\s/>]")
_PIECE_BYTES: Final = 1 << 20


def find_uncalculated(file: BinaryIO, sheet: str) -> Iterator[tuple[int, int]]:
    """Yield the row, from 1, and the column, from 0, of each such cell; none for other formats than .xlsx."""
    if not is_zipfile(file):
        return
    with ZipFile(file) as archive:
        if _WORKBOOK not in archive.namelist():
            return
        # expat limits the expansion of entities, and loads no external ones.
        workbook, relations = (ET.fromstring(archive.read(name)) for name in (_WORKBOOK, _RELATIONS))  # noqa: S314
        part = _find_part(workbook, relations, sheet)
        with archive.open(part) as content:
            if not _has_formulas(content):
                return
        is_zero_unknown = any(found.get("fullCalcOnLoad") in ("1", "true") for found in workbook.iterfind("{*}calcPr"))
        with archive.open(part) as content:
            yield from _scan(content, is_zero_unknown=is_zero_unknown)


def _find_part(workbook: ET.Element, relations: ET.Element, sheet: str) -> str:
    entry = next(found for found in workbook.iterfind("{*}sheets/{*}sheet") if found.get("name") == sheet)
    relation = next(value for key, value in entry.attrib.items() if key.endswith("}id"))
    target = next(found.attrib["Target"] for found in relations if found.get("Id") == relation)
    return posixpath.normpath(posixpath.join("/xl", target)).lstrip("/")


def _has_formulas(content: IO[bytes]) -> bool:
    """Most sheets have none, and parsing them in Python would take longer than reading their cells."""
    last = b""
    while piece := content.read(_PIECE_BYTES):
        if _FORMULA.search(last + piece):
            return True
        last = piece[-2:]
    return False


def _scan(content: IO[bytes], *, is_zero_unknown: bool) -> Iterator[tuple[int, int]]:
    """A row or cell without a reference follows the one before it."""
    row = 0
    for _, element in ET.iterparse(content):  # noqa: S314 - as above
        if element.tag.rpartition("}")[2] != "row":
            continue
        row, column = int(element.get("r", row + 1)), -1
        for cell in element:
            column = _column_of(cell.attrib["r"]) if "r" in cell.attrib else column + 1
            if cell.find("{*}f") is not None and not _has_result(cell, is_zero_unknown=is_zero_unknown):
                yield row, column
        element.clear()


def _has_result(cell: ET.Element, *, is_zero_unknown: bool) -> bool:
    result = cell.findtext("{*}v", "")
    is_text = cell.get("t") in ("str", "inlineStr")  # which may be empty, as of IF(A1 = 0, "", A1)
    return is_text or (bool(result) and not (is_zero_unknown and result == "0"))


def _column_of(reference: str) -> int:
    """Return 27 for ``AB7``."""
    number = 0
    for letter in reference.rstrip("0123456789").upper():
        number = 26 * number + ord(letter) - ord("A") + 1
    return number - 1
