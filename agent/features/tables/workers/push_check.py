"""Loads a saved model in the converter's sandbox, with the versions that saved it, and decides how it is served."""

import json
import os
import sys
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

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
