"""Recognizes a saved model of tables without loading it. Such a file is a model, or a part of a Python model."""

import contextlib
import re
import zipfile
from pathlib import Path
from typing import Final

from agent.drivers.model_files.non_onnx_file_detection import HEAD_BYTES
from agent.foundation.magic_numbers import ZIP
from agent.foundation.zip_errors import ZIP_ERRORS

BEGINNINGS: Final = {
    "xgboost": rb'\s*\{(\s*"|L\0{7}\x07)learner',
    "lightgbm": rb"tree\r?\nversion=",
    "catboost": rb"CBM1",
}
"""How the file of each library begins."""


def table_library(path: Path) -> str:
    """Return the library that has saved this model of tables; empty for any other file."""
    if not path.is_file():
        return ""
    with contextlib.suppress(OSError, *ZIP_ERRORS), path.open("rb") as file:
        if (head := file.read(HEAD_BYTES)).startswith(ZIP):
            names = zipfile.ZipFile(file).namelist()
            return "skops" if "schema.json" in names and not any(name.endswith(".onnx") for name in names) else ""
        return next((library for library, pattern in BEGINNINGS.items() if re.match(pattern, head)), "")
    return ""
