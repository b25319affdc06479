"""Loads a saved model of tables in the converter's sandbox, and writes its conversion to ``model.onnx``."""

import json
import sys
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from agent.foundation.errors import UsageError
from agent.workers.tables.conversion import convert

TRUSTED_TYPES: Final = frozenset(
    (
        "builtins.object",
        "collections.OrderedDict",
        "collections.defaultdict",
        "functools.partial",  # skops also checks the function inside
        "numpy.dtype",
        "sklearn.utils._metadata_requests.MetadataRequest",
        "sklearn.utils._metadata_requests.MethodMetadataRequest",
        "sklearn.utils.validation.check_array",
        "lightgbm.basic.Booster",
        "xgboost.core.Booster",
        *(f"lightgbm.sklearn.LGBM{role}" for role in ("Classifier", "Regressor", "Ranker")),
        *(
            f"xgboost.sklearn.XGB{role}"
            for role in ("Classifier", "Regressor", "Ranker", "RFClassifier", "RFRegressor")
        ),
    )
)
"""In addition to skops' own list, which has the estimators of scikit-learn."""
TRUSTED_MODULES: Final = (
    "sklearn._loss.",
    "sklearn.calibration.",
    "sklearn.compose._column_transformer.",
    "sklearn.ensemble._hist_gradient_boosting.predictor.",
    "sklearn.feature_selection.",
    "sklearn.gaussian_process.kernels.",
    "sklearn.metrics.",
    "sklearn.model_selection._split.",
    "sklearn.neighbors.",
    "sklearn.neural_network._stochastic_optimizers.",
    "sklearn.tree._tree.",
    "sklearn.utils._bunch.",
)
"""What these define only computes. skops leaves out trees because a damaged one can crash the process."""


def run(library: str, path: str) -> str:
    """Return the report or the refusal as JSON. Standard input has the options of ``convert``."""
    try:
        converted = convert(load(library, Path(path)), **json.load(sys.stdin))
    except UsageError as error:
        return json.dumps({"why": ": ".join(filter(None, (error.what, error.why))), "mend": error.mend})
    Path("model.onnx").write_bytes(converted.content)
    return json.dumps({"report": converted.report})


def load(library: str, path: Path) -> Any:
    """Load a file of ``xgboost``, ``lightgbm`` or ``skops``; raise ``UsageError`` if that could run other code."""
    content = path.read_bytes()
    if library == "xgboost":  # given a path, it would go by the file's ending
        return import_module(library).Booster(model_file=bytearray(content))
    if library == "lightgbm":
        if b"end of parameters" not in content:  # LightGBM loads such a file, but without its categories
            raise UsageError("the file is cut off", mend="copy or save it again")
        return import_module(library).Booster(model_str=content.decode().replace("\r\n", "\n"))
    skops = import_module("skops.io")
    types = skops.get_untrusted_types(data=content)
    if foreign := [name for name in types if not _is_trusted(name)]:
        mend = "of a search, save only best_estimator_" if any("scipy.stats" in name for name in foreign) else ""
        raise UsageError(f"it contains {', '.join(foreign):.200}", why="loading that could run code", mend=mend)
    return skops.loads(content, trusted=types)


def _is_trusted(name: str) -> bool:
    if not name.startswith(TRUSTED_MODULES):
        return name in TRUSTED_TYPES
    # A module also has the names that it imports. skops has imported all modules that estimators use.
    module, _, member = name.rpartition(".")
    return getattr(getattr(sys.modules.get(module), member, None), "__module__", None) == module
