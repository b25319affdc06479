"""Finds the model in a folder that MLflow has saved, so that it is pushed like any other. MLflow itself is not needed.

Source: mlflow ``models/model.py``, and ``save_model`` of each flavor.
"""

import json
import os
import re
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from agent.cli.models.formats.registry import list_formats
from agent.cli.models.formats.task_options import TaskOptions
from agent.cli.models.push_options import PushOptions
from agent.cli.shared.output import clean
from agent.cli.shared.reporting import note
from agent.cli.shared.text_files import read_text
from agent.drivers.model_files.table_file_detection import table_library
from agent.drivers.system.extras import require
from agent.features.tables.cli.mlflow_inputs import list_types, write_sample
from agent.features.tables.cli.table_files import read_provenance
from agent.features.tables.cli.table_options import TablePushOptions
from agent.foundation.errors import UsageError

DESCRIPTION: Final = "MLmodel"
DESCRIPTION_BYTES_MAX: Final = 4 << 20
"""Enough for the signature of 50,000 columns."""
EXAMPLE_BYTES_MAX: Final = 256 << 20
"""As for ``--rows``; many people log their whole training set."""
SAFE_FORMATS: Final = {
    "sklearn": 'serialization_format="skops"',
    "lightgbm": 'serialization_format="skops"',
    "xgboost": 'model_format="ubj"',
    "catboost": 'format="cbm"',
}
"""The flavors for tables, and the argument with which each saves a file that can be pushed."""
VERSION_KEYS: Final = {
    "scikit-learn": "sklearn_version",
    "lightgbm": "lgb_version",
    "xgboost": "xgb_version",
    "catboost": "catboost_version",
}


def is_mlflow_folder(path: Path) -> bool:
    """Whether it needs unwrapping. A folder with an ONNX file, or with code for Atoll, is pushed as it is."""
    if not (path / DESCRIPTION).is_file() or any(path.glob("[!.]*.onnx")) or (path / "config.json").exists():
        return False
    return not any(re.search(rb"\banswer\b", file.read_bytes()) for file in path.glob("*.py"))


@contextmanager
def unwrap_mlflow(options: PushOptions) -> Iterator[PushOptions]:
    """Yield options whose ``file`` is the model itself, with those that the folder states and the user has not.

    Raises:
        UsageError: the folder is damaged, or its format is not safe.
    """
    folder = options.file
    require("tables", f"{folder} cannot be read", ("yaml",))
    import yaml  # noqa: PLC0415 - an extra

    with TemporaryDirectory(prefix="atoll-") as scratch:
        try:
            description = yaml.safe_load(read_text(_find_part(folder, DESCRIPTION), DESCRIPTION_BYTES_MAX))
            unwrapped = _unwrap(options, description, Path(scratch))
        except (yaml.YAMLError, AttributeError, LookupError, TypeError, ValueError, RecursionError) as error:
            why = clean(f"{type(error).__name__}: {error}"[:200])
            raise UsageError(f"{folder} is not as MLflow writes it", why=why, mend="copy or save it again") from None
        yield replace(unwrapped, source=folder.resolve().name)


def _unwrap(options: PushOptions, description: Mapping[str, Any], scratch: Path) -> PushOptions:
    folder = options.file
    flavors = description["flavors"]
    table_flavor = next((name for name in SAFE_FORMATS if name in flavors), "")
    if table_flavor:
        file = _find_table_file(folder, table_flavor, flavors)
        stated = options.get(TablePushOptions).saved_with or ()
        saved_with = (*_list_versions(folder, file, flavors[table_flavor]), *stated)
        options = _add_inputs(options.change(TablePushOptions, saved_with=saved_with), folder, description, scratch)
    elif "onnx" in flavors:
        file = _find_part(folder, flavors["onnx"]["data"])
    elif "sentence_transformers" in flavors:
        file = _find_part(folder, "model.sentence_transformer")
    elif "transformers" in flavors:
        file = _join_pipeline(folder, flavors["transformers"], scratch / "model")
        task = flavors["transformers"].get("task")
        is_served = any(task in model_format.tasks for model_format in list_formats())
        if options.get(TaskOptions).task is None and is_served:
            options = options.change(TaskOptions, task=task)
    elif "pytorch" in flavors:
        raise UsageError(
            f"{folder} has a model of PyTorch",
            why="its files may hold pickles, which can run any code when they are loaded",
            mend="push the module itself from Python: Client().push(module, NAME, example=batch)",
        )
    else:
        raise UsageError(
            f"{folder} has only the flavors {clean(', '.join(flavors))[:200]}",
            why="these are pickles, or need MLflow or another library to run",
            mend="save it with mlflow.onnx or with skops, or serve it as Python code (docs/publish/python-models.md)",
        )
    if flavors.get("python_function", {}).get("config") or any(folder.glob("inference_config*")):
        note("atoll: the directory's default options are not applied; send them in each request")
    return replace(options, file=file)


def _find_part(folder: Path, name: str) -> Path:
    """Return a part of the folder. One from elsewhere would publish a file that the user has not meant to."""
    path = folder / name
    if not path.resolve().is_relative_to(folder.resolve()):
        raise UsageError(f"{name!r:.80} is outside of {folder}", mend="copy it into the directory")
    if not path.exists():
        raise UsageError(f"{folder} lacks {name!r:.80}", mend="copy the whole directory")
    return path


def _find_table_file(folder: Path, name: str, flavors: Mapping[str, Any]) -> Path:
    flavor = flavors[name]
    path = _find_part(folder, flavor.get("pickled_model") or flavor["data"])
    if not table_library(path):
        why = "it is damaged, or in a format that Atoll does not read"
        if path.suffix == ".pkl":
            why = "it is a pickle, which can run any code when it is loaded"
        mend = f"save it again where it was made: mlflow.{name}.save_model(model, path, {SAFE_FORMATS[name]})"
        raise UsageError(f"{path} cannot be served", why=why, mend=mend)
    method = flavors.get("python_function", {}).get("predict_fn", "predict")
    if method not in ("predict", "predict_proba"):
        raise UsageError(
            f"MLflow responds with {method!r:.80} of this model",
            why="Atoll responds with predict and predict_proba",
            mend=f"push {path} for these, or serve it as Python code (docs/publish/python-models.md)",
        )
    return path


def _list_versions(folder: Path, file: Path, flavor: Mapping[str, Any]) -> Iterator[str]:
    """Yield ``--saved-with`` for the libraries whose version the file does not record itself."""
    pinned = {}
    if (folder / "requirements.txt").is_file():
        requirements = read_text(folder / "requirements.txt", DESCRIPTION_BYTES_MAX)
        pinned = dict(re.findall(r"^([\w-]+?)(?:-cpu)?==([\w.]+)", requirements, re.MULTILINE))
    for library, recorded in read_provenance(file, table_library(file)).versions.items():
        version = flavor.get(VERSION_KEYS.get(library, "")) or pinned.get(library)
        if version and not recorded:
            yield f"{library}=={version}"


def _add_inputs(options: PushOptions, folder: Path, description: Mapping[str, Any], scratch: Path) -> PushOptions:
    """Make the input example ``--rows``, or else the signature ``--columns`` and ``--types``."""
    own = options.get(TablePushOptions)
    specs = json.loads((description.get("signature") or {}).get("inputs") or "[]")
    info = description.get("saved_input_example_info") or {}
    if specs:
        options = replace(options, stated_by_folder=("columns", "types", "rows"))
    if info and not (own.rows or own.answers):
        example = json.loads(read_text(_find_part(folder, info["artifact_path"]), EXAMPLE_BYTES_MAX))
        sample = write_sample(example, info, specs)
        if sample:
            rows = scratch / "input_example.json"
            rows.write_bytes(sample.encode())
            if not specs and not own.types:
                note("atoll: the directory has no signature; if your rows are float32, give --types")
            return options.change(TablePushOptions, rows=rows)
    names = tuple(spec.get("name") for spec in specs if spec["type"] != "tensor")
    columns = own.columns
    if names and all(isinstance(name, str) for name in names):
        columns = columns or names
    return options.change(TablePushOptions, columns=columns, types=own.types or list_types(info, specs, columns or ()))


def _join_pipeline(folder: Path, flavor: Mapping[str, Any], joined: Path) -> Path:
    """Return a Hugging Face folder; MLflow keeps the model apart from its tokenizer and processors."""
    for key in ("peft_adaptor", "prompt_template"):
        if key in flavor:
            mend = "merge adapters, save the model with save_pretrained, and send whole prompts"
            raise UsageError(f"{folder} has a {key}", why="only MLflow applies that", mend=mend)
    if "model_binary" not in flavor:
        raise UsageError(f"{folder} has no weights", mend="save it with save_pretrained=True, or push hf:OWNER/NAME")
    joined.mkdir()
    for file in (*_find_part(folder, flavor["model_binary"]).iterdir(), *sorted(folder.glob("components/*/*"))):
        source = _find_part(folder, str(file.relative_to(folder))).resolve()
        target = joined / file.name
        if source.is_file() and not target.exists():
            try:
                os.link(source, target)
            except OSError:  # another file system
                shutil.copyfile(source, target)
    return joined
