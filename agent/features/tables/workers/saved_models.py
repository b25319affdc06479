"""Loads a saved model of tables, without running any code but that of its libraries and what is approved with it."""

import re
import sys
from collections.abc import Collection
from importlib import import_module
from types import ModuleType
from typing import Any, Final

from agent.features.tables.workers.skops_import import import_skops
from agent.foundation.errors import UsageError
from agent.logic.bundles.code_bundle import REQUIREMENTS
from agent.logic.bundles.fitted_files import TRUSTED_TYPES_FILE
from agent.workers.bundles.bundle_module import MODULE, BundleModule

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
        "scipy._lib.array_api_compat.numpy._aliases.asarray",  # in a BSpline
        *(f"scipy.sparse._{form}.{form}_{kind}" for form in ("csr", "csc", "dia") for kind in ("matrix", "array")),
        "scipy.interpolate._bsplines.BSpline",
        *(f"catboost.core.CatBoost{role}" for role in ("", "Classifier", "Regressor", "Ranker")),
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
    "sklearn.cluster.",
    "sklearn.compose._column_transformer.",
    "sklearn.ensemble.",
    "sklearn.feature_selection.",
    "sklearn.gaussian_process.kernels.",
    "sklearn.impute.",
    "sklearn.linear_model.",
    "sklearn.metrics.",
    "sklearn.model_selection._split.",
    "sklearn.neighbors.",
    "sklearn.neural_network._stochastic_optimizers.",
    "sklearn.tree._tree.",
    "sklearn.utils._bunch.",
)
"""What these define only computes. skops leaves out trees because a damaged one can crash the process."""


def load_with_code(library: str, content: bytes, code: BundleModule) -> Any:
    """As ``load``, with the functions and classes that a bundle defines or trusts."""
    if code.main != REQUIREMENTS:
        code.run()
    return load(library, content, code.read_file(TRUSTED_TYPES_FILE).decode().split(), sys.modules[MODULE])


def load(library: str, content: bytes, trusted: Collection[str] = (), main: ModuleType | None = None) -> Any:
    """Load a file of ``xgboost``, ``lightgbm``, ``catboost`` or ``skops``.

    Args:
        library: which of these it is.
        content: the file.
        trusted: further functions and classes that it may name.
        main: defines what a script or notebook has saved under ``__main__``.

    Raises:
        UsageError: loading it could run other code.
    """
    if library == "xgboost":  # given a path, it would go by the file's ending
        return import_module(library).Booster(model_file=bytearray(content))
    if library == "lightgbm":
        if b"end of parameters" not in content:  # LightGBM loads such a file, but without its categories
            raise UsageError("the file is cut off", mend="copy or save it again")
        return import_module(library).Booster(model_str=content.decode().replace("\r\n", "\n"))
    if library == "catboost":
        return _load_catboost(content)
    skops = import_skops()
    types = skops.get_untrusted_types(data=content)
    foreign = [name for name in types if name not in trusted and not is_trusted(name)]
    if foreign:
        mend = "give --code for your own functions and classes, and --trust for those of other packages"
        if any("scipy.stats" in name for name in foreign):
            mend = "of a search, save only best_estimator_"
        raise UsageError(f"it contains {', '.join(foreign):.200}", why="loading that could run code", mend=mend)
    running = sys.modules["__main__"]
    sys.modules["__main__"] = main or running
    try:
        return skops.loads(content, trusted=types)
    finally:
        sys.modules["__main__"] = running


def _load_catboost(content: bytes) -> Any:
    """Choose the class that has fitted it: they differ in what ``predict`` returns, as for the loss Poisson."""
    catboost = import_module("catboost")
    model = catboost.CatBoost().load_model(blob=content)
    loss = model.get_all_params().get("loss_function", "")
    if re.match("(Multi)?(Logloss|CrossEntropy)|MultiClass|Focal", loss) or len(model.classes_):
        return catboost.CatBoostClassifier().load_model(blob=content)
    return catboost.CatBoostRegressor(loss_function=loss or None).load_model(blob=content)


def is_trusted(name: str) -> bool:
    """Whether a type that skops does not trust is one of the libraries' own parts."""
    if not name.startswith(TRUSTED_MODULES):
        return name in TRUSTED_TYPES
    # A module also has the names that it imports. skops has imported all modules that estimators use.
    module, _, member = name.rpartition(".")
    return getattr(getattr(sys.modules.get(module), member, None), "__module__", None) == module
