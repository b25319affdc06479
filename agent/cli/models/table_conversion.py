"""Converts a saved model of XGBoost, LightGBM or scikit-learn; ``agent.workers.tables`` does the work."""

import argparse
import contextlib
import json
import re
import sys
import tempfile
import zipfile
from collections.abc import Iterator
from pathlib import Path

from agent.cli.models.model_files import ModelFile, opened
from agent.cli.shared.output import clean
from agent.drivers.processes.converter_process import run_converter
from agent.drivers.system.extras import require
from agent.foundation.errors import UsageError
from agent.foundation.magic_numbers import ZIP
from agent.foundation.zip_errors import ZIP_ERRORS
from agent.serving.onnx.non_onnx_file_detection import HEAD_BYTES

CONVERTER = "agent.workers.tables.saved_models"
OPTIONS = ("columns", "classes", "categories", "target")
TIMEOUT_S = 1800.0
"""A large forest takes minutes; a damaged tree may loop for ever."""
OTHER_WAY = "serve it as Python code instead (docs/publish/python-models.md)"
_BEGINNINGS = {"xgboost": rb'\s*\{(\s*"|L\0{7}\x07)learner', "lightgbm": rb"tree\r?\nversion="}


def table_library(path: Path) -> str:
    """Return the library that has saved this model of tables; empty for any other file."""
    if not path.is_file():
        return ""
    with contextlib.suppress(OSError, *ZIP_ERRORS), path.open("rb") as file:
        if (head := file.read(HEAD_BYTES)).startswith(ZIP):
            names = zipfile.ZipFile(file).namelist()
            return "skops" if "schema.json" in names and not any(name.endswith(".onnx") for name in names) else ""
        return next((library for library, pattern in _BEGINNINGS.items() if re.match(pattern, head)), "")
    return ""


def check_no_table_options(args: argparse.Namespace) -> None:
    """Raise ``UsageError`` if an option for models of tables is given."""
    if given := [option for option in OPTIONS if getattr(args, option)]:
        raise UsageError(
            f"--{given[0]} does nothing for {args.file}",
            why="it is for the files of XGBoost, LightGBM and skops",
            mend="leave it out",
        )


@contextlib.contextmanager
def converted_table(args: argparse.Namespace, library: str) -> Iterator[tuple[ModelFile, ...]]:
    """Convert the file, print how well the result agrees with it, and open the result.

    Raises:
        UsageError: the packages for that are missing, or sites would not answer as the library does.
    """
    what = f"{args.file} cannot be converted"
    require("tables", what, (library, "skl2onnx", "pandas"))
    options = {option: getattr(args, option) for option in OPTIONS if getattr(args, option)}
    order = json.dumps(options | {"categories": dict(args.categories or ())}).encode()
    with tempfile.TemporaryDirectory(prefix="atoll-") as folder:
        done = run_converter(CONVERTER, library, args.file, folder=folder, limit_s=TIMEOUT_S, stdin=order)
        if done.failure:
            mend = f"save it again with the version of the library that is installed here, or {OTHER_WAY}"
            raise UsageError(what, why=clean(done.reason.partition(" Stack trace:")[0]), mend=mend)
        if "why" in (result := json.loads(done.output)):
            raise UsageError(what, why=clean(result["why"]), mend=clean(result["mend"] or OTHER_WAY))
        print(*map(clean, result["report"]), sep="\n", file=sys.stderr if args.json else sys.stdout)
        with opened(Path(folder, "model.onnx")) as files:
            yield files
