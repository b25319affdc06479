"""Loads a saved model in the converter's sandbox, with the versions that saved it, and decides how it is served."""

import json
import os
import re
import sys
from collections.abc import Iterator, Mapping
from dataclasses import replace
from importlib import import_module
from io import BytesIO
from pathlib import Path
from typing import Any
from zipfile import ZipFile

from agent.features.tables.workers.options import TableOptions
from agent.features.tables.workers.saved_models import load_with_code
from agent.foundation.errors import UsageError
from agent.logic.bundles.code_bundle import parse_bundle
from agent.logic.bundles.fitted_files import LAYOUT
from agent.workers.bundles.bundle_module import BundleModule
from agent.workers.bundles.package_path import add_packages


def run(library: str, path: str) -> str:
    """Return the decision or the refusal as JSON, and write ``model.onnx`` or the library's layout.

    Standard input has the order of ``agent.features.tables.cli.table_push``, and the file ``bundle`` the user's code.
    """
    order = json.load(sys.stdin)
    os.environ["JOBLIB_MULTIPROCESSING"] = "0"  # the sandbox starts no processes
    if order["packages"]:
        add_packages(Path(order["packages"]))
    try:
        return json.dumps(_decide(library, Path(path).read_bytes(), order))
    except UsageError as error:
        return json.dumps({"why": ": ".join(filter(None, (error.what, error.why))), "mend": error.mend})


def _decide(library: str, content: bytes, order: Mapping[str, Any]) -> dict[str, Any]:
    # The added packages may have another numpy.
    from agent.features.tables.workers.decision import LIBRARY, decide  # noqa: PLC0415
    from agent.features.tables.workers.layout import Layout  # noqa: PLC0415
    from agent.features.tables.workers.predictor import Predictor  # noqa: PLC0415
    from agent.features.tables.workers.sample_files import read_sample  # noqa: PLC0415

    sample = None
    if order["rows"]:
        sample = read_sample(Path(order["rows"]), Path(order["answers"]) if order["answers"] else None)
    if order["is_from_newer_xgboost"]:
        _check_nothing_ignored(library, content)
    folder = Path("code").resolve()
    sys.path.insert(0, str(folder))
    module = BundleModule(parse_bundle(Path("bundle").read_bytes()), folder)
    model = load_with_code(library, content, module)
    decision = decide(model, sample, TableOptions(**order["options"]))
    if decision.runtime == LIBRARY:
        layout = replace(Layout.read(decision.content), library=library)  # skops can also hold a booster
        Path(LAYOUT).write_bytes(layout.write())
    else:
        Path("model.onnx").write_bytes(decision.content)
    return {
        "runtime": decision.runtime,
        "reason": decision.reason,
        "report": decision.report,
        "unchecked": decision.unchecked,
        "finds_clusters": Predictor(model).finds_clusters,
    }


def _check_nothing_ignored(library: str, content: bytes) -> None:
    """XGBoost skips the fields of a later version without a word, such as the weights of DART's trees."""
    xgboost = import_module("xgboost")
    for saved in _list_boosters(library, content):
        booster = xgboost.Booster()
        if library == "xgboost":
            booster.load_model(bytearray(saved))
        else:
            booster.__setstate__({"handle": bytearray(saved)})
        known = _list_fields(bytes(booster.save_raw("json")))
        ignored = _list_fields(saved.rpartition(b"\x05Model{")[2]) - known
        if ignored:
            raise UsageError(f"version {xgboost.__version__} of XGBoost would ignore its {min(ignored).decode()}")


def _list_boosters(library: str, content: bytes) -> Iterator[bytes]:
    if library == "xgboost":
        yield content
        return
    with ZipFile(BytesIO(content)) as archive:
        parts = (archive.read(name) for name in archive.namelist() if name.endswith(".bin"))
        yield from (part for part in parts if b"\x07learner{" in part)


def _list_fields(saved: bytes) -> set[bytes]:
    """Return the keys in JSON or UBJSON. In the latter, a text that is no key has an ``S`` before its length."""
    if not saved.lstrip(b"{").startswith(b"L"):
        return set(re.findall(rb'"([a-z_]+)"\s*:', saved))
    keys = re.findall(rb"(?<![S#])L\0{7}(.)([a-z_]+)", saved, re.DOTALL)
    return {key[: ord(length)] for length, key in keys if len(key) >= ord(length)}
