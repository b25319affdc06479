"""Writes columns of numpy as a CSV file."""

import csv
from pathlib import Path

import numpy as np


def write_csv(path: Path, columns: dict, *, is_german: bool = False) -> Path:
    """A single value stands for a column of them; NaN and None become empty cells."""
    with path.open("w", newline="") as file:
        writer = csv.writer(file, delimiter=";" if is_german else ",")
        writer.writerow(columns)
        for row in zip(*np.broadcast_arrays(*map(np.asarray, columns.values())), strict=True):
            cells = ("" if str(cell) in ("nan", "None") else str(cell) for cell in row)
            writer.writerow(cell.replace(".", ",") if is_german else cell for cell in cells)
    return path
