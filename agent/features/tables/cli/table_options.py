"""The options of a push that are for models of tables, and which of them the next version has to repeat."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from agent.cli.models.push_options import PushOptions
from agent.drivers.model_files.table_file_detection import table_library
from agent.wire.catalog_documents import ModelVersion

LASTING_OPTIONS: Final = ("columns", "classes", "categories", "target", "rows", "types", "missing")
"""Those that change the answers, so that the next version has to repeat them."""
CLIENT_OPTIONS: Final = ("rows", "classes", "target")
"""The client uses them up when it converts a model. They count only with rows, since 0.4 let a program drop them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TablePushOptions:
    """For a saved model of XGBoost, LightGBM, CatBoost or scikit-learn."""

    columns: tuple[str, ...] | None = None
    classes: tuple[str, ...] | None = None
    categories: Sequence[tuple[str, tuple[str, ...]]] | None = None
    target: str | None = None
    rows: Path | None = None
    types: Sequence[str] | None = None
    missing: str | None = None
    answers: Path | None = None
    runtime: str | None = None
    saved_with: tuple[str, ...] | None = None
    code: Path | None = None
    trust: tuple[str, ...] | None = None


def list_lasting_options(options: PushOptions) -> list[str]:
    """Return the given options that change the answers, with those that the client has used up."""
    names = [name for name in LASTING_OPTIONS if getattr(options.get(TablePushOptions), name)]
    client_options = options.client_options or ()
    if "rows" in client_options:
        names += [name for name in CLIENT_OPTIONS if name in client_options and name not in names]
    return names


def must_repeat(option: str, options: PushOptions, former: ModelVersion) -> bool:
    """Whether an option of the former version is one for tables, and matters for this push too."""
    if option in CLIENT_OPTIONS and options.client_options is not None and "rows" in former.pushed_with:
        return option not in options.client_options
    return option in LASTING_OPTIONS and bool(table_library(options.file))
