"""Reads a table from a sheet of an Excel or OpenDocument workbook, with calamine.

Numbers stay as they are stored, whatever format the sheet shows them in. The other cells become the text that a CSV
file would have. Errors and formulas without a result are empty cells, for which jobs are refused their columns.
"""

from collections.abc import Iterable, Iterator, Sequence
from datetime import date, time, timedelta
from itertools import islice
from pathlib import Path

from python_calamine import CalamineSheet, CalamineWorkbook, CellError, CellErrorType, SheetTypeEnum, SheetVisibleEnum

from agent.logic.bundles.delimited_layout import LINES_LOOKED_AT, layout_of
from agent.workers.data.column_buffer import Cell, Cells
from agent.workers.data.errors import DatasetUnreadable
from agent.workers.data.uncalculated_formulas import find_uncalculated
from agent.workers.sandbox.library_aborts import abort_reported_as

Value = float | str | date | time | timedelta | CellError

SHEETS_SHOWN = 10
_NAME_IT = 'name the sheet in the configuration of the dataset: query = "NAME"'


def read_workbook(path: Path, wanted: str) -> Cells:
    """Return the cells of the sheet ``wanted``; if that is empty, of the only visible sheet that has some.

    Raises:
        DatasetUnreadable: the file is damaged, or it is not clear which sheet or row to take.
    """
    too_large = _bad(
        path,
        "a sheet does not fit into memory, where the empty cells up to its last one count too",
        "delete the cells far from the table (Ctrl+End goes to the last one), or save the table as CSV",
    )
    try:
        # By its content: given a path, calamine trusts the suffix.
        with abort_reported_as(too_large), path.open("rb") as file, CalamineWorkbook.from_filelike(file) as workbook:
            sheet = _sheet(path, workbook, wanted)
            return _cells(path, sheet, find_uncalculated(file, sheet.name))
    except (DatasetUnreadable, MemoryError, KeyboardInterrupt):
        raise
    except BaseException as error:  # noqa: BLE001 - a panic in Rust is no Exception
        if "Cell limit exceeded" in str(error):
            raise too_large from None
        raise _bad(path, str(error), "save it again as .xlsx, without a password") from None


def _sheet(path: Path, workbook: CalamineWorkbook, wanted: str) -> CalamineSheet:
    sheets = [sheet for sheet in workbook.sheets_metadata if sheet.typ == SheetTypeEnum.WorkSheet]
    names = [
        sheet.name
        for sheet in sheets
        if (sheet.name == wanted if wanted else sheet.visible == SheetVisibleEnum.Visible)
    ]
    filled = list(islice((sheet for sheet in map(workbook.get_sheet_by_name, names) if sheet.height), 2))
    if len(filled) == 1:
        return filled[0]
    listed = ", ".join(repr(sheet.name) for sheet in sheets[:SHEETS_SHOWN])
    fault = "several sheets have cells" if filled else "no sheet has cells"
    fault = f"no sheet {wanted!r} has cells" if wanted else fault
    raise _bad(path, f"{fault}; the sheets are {listed}", _NAME_IT)


def _cells(path: Path, sheet: CalamineSheet, uncalculated: Iterable[tuple[int, int]]) -> Cells:
    shown = ((at, [_shown(cell) for cell in row]) for at, row in _filled_rows(sheet))
    first = [*islice(((at, row) for at, row in shown if any(row)), LINES_LOOKED_AT)]
    if (layout := layout_of(first)) is None:
        raise _bad(
            path,
            f"no row of the sheet {sheet.name!r} has a name for each column",
            "write the names of the columns into the first row, and move notes beside the table to another sheet",
        )
    cells = Cells(f"{path.name} sheet {sheet.name!r}", layout.names, "row")
    for number, row in _filled_rows(sheet):
        if number > layout.lines:
            cells.add([_cell(cell) for cell in row], number)
            for at, cell in enumerate(row):
                if isinstance(cell, CellError) and cell.type != CellErrorType.NA:  # #N/A says that a value is missing
                    cells.unknown[at].add(number)
    _, left = sheet.start or (0, 0)
    for number, column in uncalculated:
        cells.unknown[column - left].add(number)
    cells.pack()
    return cells


def _filled_rows(sheet: CalamineSheet) -> Iterator[tuple[int, Sequence[Value]]]:
    rows: Iterator[Sequence[Value]] = sheet.iter_rows(preserve_errors=True)
    return ((number, row) for number, row in enumerate(rows, 1) if row.count("") < len(row))


def _cell(value: Value) -> Cell:
    if isinstance(value, CellError):
        return None
    if isinstance(value, bool):
        return "TRUE" if value else "FALSE"
    if isinstance(value, str):
        return value or None
    return value if isinstance(value, int | float) else str(value)


def _shown(value: Value) -> str:
    cell = _cell(value)
    return f"{cell:.15g}" if isinstance(cell, int | float) else cell or ""


def _bad(path: Path, why: str, mend: str) -> DatasetUnreadable:
    return DatasetUnreadable(f"cannot read {path.name}", why=why, mend=mend)
