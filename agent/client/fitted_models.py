"""Turns a fitted model of tables into the file and the options of ``atoll model push``."""

import warnings
from collections.abc import Iterable, Mapping
from copy import deepcopy
from dataclasses import replace
from importlib import import_module
from os import PathLike
from pathlib import Path
from typing import Any

from agent.client.own_code import name_lambdas, write_own_code
from agent.client.pandas_objects import replace_pandas_objects
from agent.drivers.system.extras import require
from agent.features.tables.cli.table_options import LASTING_OPTIONS
from agent.features.tables.cli.table_push import read_missing
from agent.features.tables.workers.decision import LIBRARY, ONNX, Decision, decide
from agent.features.tables.workers.library_check import ask_directly, name_format
from agent.features.tables.workers.model_parts import derives_from, summarize_error, walk_parts
from agent.features.tables.workers.open_questions import check_call_is_known
from agent.features.tables.workers.options import TableOptions
from agent.features.tables.workers.sample_files import read_sample
from agent.features.tables.workers.samples import Sample, take_sample
from agent.features.tables.workers.saved_models import is_trusted
from agent.features.tables.workers.skops_import import import_skops
from agent.foundation.errors import UsageError


def save_fitted(
    model: Any, folder: Path, options: dict[str, Any], *, is_as_of_0_5: bool = False
) -> tuple[Path, Decision]:
    """Check the model in this process, write it into the folder, and change the options to those for that file."""
    stated = replace(_read_options(options), is_as_of_0_5=is_as_of_0_5)
    sample = _take_rows(options)
    if sample is not None and sample.answers is None:
        check_call_is_known(model, sample, stated)  # our own call proves nothing about the user's
        with warnings.catch_warnings(action="ignore"):
            sample = ask_directly(model, sample, stated)
    decision = decide(model, sample, stated)
    if decision.runtime == ONNX:
        for name in (*LASTING_OPTIONS, "runtime", "wheels", "code", "trust", "saved_with"):
            options.pop(name, None)
        path = folder / "model.onnx"
        path.write_bytes(decision.content)
        return path, decision
    # The command loads the saved model as a site will, and compares it with the same answers.
    options |= {"runtime": LIBRARY, "types": stated.types or None}
    _write_rows(sample, folder, options)
    return _save_model(getattr(model, "best_estimator_", model), folder, options), decision


def save_rows(folder: Path, options: dict[str, Any]) -> None:
    """Replace the rows and answers in the options for a saved model by a file."""
    options["types"] = _read_options(options).types or None
    _write_rows(_take_rows(options), folder, options)


def _take_rows(options: dict[str, Any]) -> Sample | None:
    rows = options.pop("rows", None)
    answers = options.pop("answers", None)
    is_file = isinstance(rows, str | PathLike)
    if answers is not None and (rows is None or is_file != isinstance(answers, str | PathLike)):
        raise UsageError(
            "the predictions need their rows", mend="give rows= and answers=, both as files or both as tables"
        )
    if is_file:
        return read_sample(Path(rows), Path(answers) if answers else None)
    return None if rows is None else take_sample(rows, answers)


def _write_rows(sample: Sample | None, folder: Path, options: dict[str, Any]) -> None:
    if sample is not None:
        options["rows"] = folder / "rows.json"
        options["rows"].write_bytes(sample.write().encode())


def _read_options(options: Mapping[str, Any]) -> TableOptions:
    runtime = options.get("runtime") or ""
    if runtime not in ("", ONNX, LIBRARY):
        raise UsageError(f"there is no runtime {runtime!r:.80}", mend=f"give {ONNX!r} or {LIBRARY!r}")
    types = options.get("types")
    if isinstance(types, Mapping):
        types = [f"{column}={dtype}" for column, dtype in types.items()]
    return TableOptions(
        columns=_list_names(options.get("columns")),
        classes=_list_names(options.get("classes")),
        categories={column: _list_names(names) for column, names in (options.get("categories") or {}).items()},
        target=options.get("target") or "",
        types=_list_names(types),
        missing=read_missing(options.get("missing")),
        runtime=runtime,
    )


def _list_names(given: Iterable[object] | None) -> list[str]:
    return given.split(",") if isinstance(given, str) else [*map(str, () if given is None else given)]


def _keep_output_setting(model: Any) -> Any:
    """Return a model whose steps remember ``sklearn.set_config(transform_output=...)``, which sites do not have."""
    output = import_module("sklearn").get_config().get("transform_output", "default")
    if output == "default":
        return model
    model = deepcopy(model)
    for part in [*walk_parts(model)]:
        if derives_from(part, "_SetOutputMixin"):  # ``set_output`` would also overrule a step's own choice
            vars(part).setdefault("_sklearn_output_config", {}).setdefault("transform", output)
    return model


def _save_model(model: Any, folder: Path, options: dict[str, Any]) -> Path:
    library = name_format(model)
    if library != "skops":
        path = folder / {"xgboost": "model.ubj", "lightgbm": "model.txt", "catboost": "model.cbm"}[library]
        model.save_model(str(path))
        return path
    require("tables", "the model cannot be saved", ("skops",))
    skops = import_skops()
    path = folder / "model.skops"
    model = _keep_output_setting(model)
    parts = [*walk_parts(model)]
    with name_lambdas(parts):
        try:
            skops.dump(replace_pandas_objects(model), path)
            foreign = [name for name in skops.get_untrusted_types(file=path) if not is_trusted(name)]
        except Exception as error:  # noqa: BLE001 - an object may raise anything when it is saved
            mend = "keep only numbers, texts, arrays, DataFrames, Series, lists, dicts and estimators in its attributes"
            raise UsageError("skops cannot save the model", why=summarize_error(error), mend=mend) from None
        if not options.get("code") and write_own_code(parts, folder / "code"):
            options["code"] = folder / "code"
    options["trust"] = foreign or None  # they run in the user's process already
    return path
