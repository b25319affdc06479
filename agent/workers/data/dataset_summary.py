"""Reads a data set as a trainer would and prints what it found, for ``atoll doctor`` and ``atoll job try``.

``python -m agent.workers.data.dataset_summary PATH [QUERY]``. The output is a JSON object: ``rows`` and ``columns``;
``unclear``, a text for each column that jobs cannot use; ``warnings``; ``classes``, the values of each column of text
that seems to have some; ``sorted``, the columns in whose order the rows are; or ``error`` with ``what``, ``why`` and
``mend``.
"""

import argparse
import json
import sys
from pathlib import Path

from torch import Tensor

from agent.drivers.datasets.data_format_detection import paths_read
from agent.foundation.errors import AtollError
from agent.logic.bundles.cell_values import MISSING
from agent.logic.bundles.column_kinds import DAMAGED_FILES, caveat_warnings
from agent.logic.training.trainer_messages import LocalData
from agent.workers.data.column_table import ColumnTable, ColumnUnclear
from agent.workers.data.data_use import skipped_files
from agent.workers.data.local_data import read_local_data
from agent.workers.sandbox.library_aborts import report_aborts_with
from agent.workers.sandbox.sandbox import confine

CLASSES_MAX = 50
ROWS_OF_A_CLASS = 3
"""The least average number of rows in a class; a column of names has fewer rows per value."""


def main() -> None:
    """Print the outcome."""
    parser = argparse.ArgumentParser()
    parser.add_argument("path", type=Path)
    parser.add_argument("query", nargs="?", default="")
    parser.add_argument("notation", nargs="?", type=int, default=0)
    given = parser.parse_args()
    report_aborts_with(_print_error)
    try:
        confine(read=paths_read(given.path))
        found = check(LocalData(str(given.path), given.query, notation=given.notation))
    except AtollError as error:
        _print_error(error)
    else:
        json.dump(found, sys.stdout)


def _print_error(error: AtollError) -> None:
    json.dump({"error": {"what": error.what, "why": error.why, "mend": error.mend}}, sys.stdout)
    sys.stdout.flush()


def check(data: LocalData) -> dict[str, object]:
    """Return what a job would find. The classes of a folder are taken as declared.

    Raises:
        ConfigError: the data cannot be read.
    """
    declared = {}
    if Path(data.path).is_dir():
        from agent.workers.data.folders import found_classes  # noqa: PLC0415 - Pillow

        declared = found_classes(Path(data.path))
    trained, held = read_local_data(data, declared)
    names = trained.names_in_memory()
    unclear = [why for name in names if (why := _unclear(trained, name))]
    classes = {name: found for name in names if (found := _classes(trained, held, name))}
    caveats = caveat_warnings(info for info in trained.infos if info.caveat != DAMAGED_FILES)
    return {
        "rows": trained.count + held.count,
        "columns": list(trained),
        "unclear": unclear,
        "warnings": [*skipped_files(trained), *caveats],
        "classes": classes,
        "sorted": [name for name in names if _is_sorted(trained, name)],
    }


def _is_sorted(table: ColumnTable, name: str) -> bool:
    """Whether the rows are in the order of this column, as those of a time series are."""
    if _unclear(table, name) or not isinstance(column := table[name], Tensor) or column.dim() > 1:
        return False
    steps = column.diff()
    return bool(steps.any() and ((steps >= 0).all() or (steps <= 0).all()))


def _classes(trained: ColumnTable, held: ColumnTable, name: str) -> list[str]:
    """The values of a column of text, if there are so few that they are classes."""
    if _unclear(trained, name) or not isinstance(trained[name], list):
        return []
    texts = [cell for cell in (*trained[name], *held[name]) if isinstance(cell, str)]
    cells = ["" if text.lower() in MISSING else text for text in texts]
    values = sorted(set(cells))
    return values if len(values) <= min(CLASSES_MAX, len(cells) // ROWS_OF_A_CLASS) else []


def _unclear(table: ColumnTable, name: str) -> str:
    try:
        table[name]
    except ColumnUnclear as error:
        return str(error)
    return ""


if __name__ == "__main__":
    main()
