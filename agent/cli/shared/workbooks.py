"""Writes a table as a workbook for Excel and the like, in which a text is neither a number nor a formula.

Source: ECMA-376, part 1, SpreadsheetML.
"""

import io
import math
import re
import zipfile
from collections.abc import Iterable, Sequence
from html import escape
from pathlib import Path
from string import ascii_uppercase
from typing import Final

from agent.cli.shared.text_files import unwritable
from agent.foundation.errors import UsageError

ROWS_MAX, COLUMNS_MAX, CELL_CHARS_MAX = 1 << 20, 1 << 14, 32_767
"""Excel's own limits."""
EXACT_BELOW: Final = 10**15
"""Excel keeps 15 digits, so a longer integer is written as text."""

_MAIN: Final = "http://schemas.openxmlformats.org/spreadsheetml/2006/main"
_PACKAGE: Final = "http://schemas.openxmlformats.org/package/2006"
_RELATIONSHIPS: Final = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"
_TYPE: Final = "application/vnd.openxmlformats-officedocument.spreadsheetml"
_FIXED_PARTS: Final = {
    "[Content_Types].xml": f"""<Types xmlns="{_PACKAGE}/content-types">
<Default Extension="rels" ContentType="application/vnd.openxmlformats-package.relationships+xml"/>
<Override PartName="/xl/workbook.xml" ContentType="{_TYPE}.sheet.main+xml"/>
<Override PartName="/xl/worksheets/sheet1.xml" ContentType="{_TYPE}.worksheet+xml"/>
<Override PartName="/xl/styles.xml" ContentType="{_TYPE}.styles+xml"/></Types>""",
    "_rels/.rels": f"""<Relationships xmlns="{_PACKAGE}/relationships">
<Relationship Id="rId1" Type="{_RELATIONSHIPS}/officeDocument" Target="xl/workbook.xml"/></Relationships>""",
    "xl/workbook.xml": f"""<workbook xmlns="{_MAIN}" xmlns:r="{_RELATIONSHIPS}">
<sheets><sheet name="Sheet1" sheetId="1" r:id="rId1"/></sheets></workbook>""",
    "xl/_rels/workbook.xml.rels": f"""<Relationships xmlns="{_PACKAGE}/relationships">
<Relationship Id="rId1" Type="{_RELATIONSHIPS}/worksheet" Target="worksheets/sheet1.xml"/>
<Relationship Id="rId2" Type="{_RELATIONSHIPS}/styles" Target="styles.xml"/></Relationships>""",
    # Style 1 is the format "Text", with which a cell also stays text when somebody edits it.
    "xl/styles.xml": f"""<styleSheet xmlns="{_MAIN}">
<fonts count="1"><font><sz val="11"/><name val="Calibri"/></font></fonts>
<fills count="2"><fill><patternFill patternType="none"/></fill><fill><patternFill patternType="gray125"/></fill></fills>
<borders count="1"><border/></borders><cellStyleXfs count="1"><xf/></cellStyleXfs>
<cellXfs count="2"><xf xfId="0"/><xf xfId="0" numFmtId="49" applyNumberFormat="1"/></cellXfs>
<cellStyles count="1"><cellStyle name="Normal" xfId="0" builtinId="0"/></cellStyles></styleSheet>""",
}
_NEEDS_CODE: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]|_(?=x[0-9A-Fa-f]{4}_)")
"""What XML cannot hold, and what a reader would take for the code of such a character."""


def save_workbook(path: Path, header: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Write the table to a file, or raise ``UsageError``."""
    if path.suffix.lower() != ".xlsx":
        raise UsageError(f"Excel would not open {path} as a workbook", mend="end its name with .xlsx")
    content = workbook_bytes(header, rows, mend="use --json")
    try:
        path.write_bytes(content)
    except OSError as error:
        raise unwritable(path, error, "name another file") from None


def workbook_bytes(header: Sequence[str], rows: Iterable[Sequence[object]], *, mend: str) -> bytes:
    """Return an XLSX file.

    Raises:
        UsageError: Excel would cut the table off; ``mend`` names a format that can hold it.
    """
    lines = (header, *rows)
    _check_size(lines, mend)
    letters = [_name_column(place) for place in range(len(header))]
    sheet = [f'<worksheet xmlns="{_MAIN}"><sheetData>']
    for number, line in enumerate(lines, 1):
        cells = (_format_cell(f"{column}{number}", cell) for column, cell in zip(letters, line, strict=True))
        sheet.append(f'<row r="{number}">{"".join(cells)}</row>')
    sheet.append("</sheetData></worksheet>")
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, text in (_FIXED_PARTS | {"xl/worksheets/sheet1.xml": "".join(sheet)}).items():
            archive.writestr(name, text)
    return content.getvalue()


def _check_size(lines: Sequence[Sequence[object]], mend: str) -> None:
    texts = (cell for line in lines for cell in line if isinstance(cell, str))
    longest = max((len(text.encode("utf-16-le", "surrogatepass")) // 2 for text in texts), default=0)
    for count, most, what in (
        (len(lines), ROWS_MAX, "rows"),
        (len(lines[0]), COLUMNS_MAX, "columns"),
        (longest, CELL_CHARS_MAX, "characters in a cell"),
    ):
        if count > most:
            raise UsageError(f"the table has {count:,} {what}", why=f"a workbook holds {most:,}", mend=mend)


def _name_column(place: int) -> str:
    before, last = divmod(place, len(ascii_uppercase))
    return (_name_column(before - 1) if before else "") + ascii_uppercase[last]


def _format_cell(reference: str, cell: object) -> str:
    if cell is None:
        return ""
    if isinstance(cell, bool):
        return f'<c r="{reference}" t="b"><v>{cell:d}</v></c>'
    if (isinstance(cell, int) and abs(cell) < EXACT_BELOW) or (isinstance(cell, float) and math.isfinite(cell)):
        return f'<c r="{reference}"><v>{cell}</v></c>'
    text = _NEEDS_CODE.sub(lambda found: f"_x{ord(found[0]):04X}_", str(cell))
    text = escape(text, quote=False).replace("\r", "&#13;")
    return f'<c r="{reference}" s="1" t="inlineStr"><is><t xml:space="preserve">{text}</t></is></c>'
