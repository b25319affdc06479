"""Imports skops without PyTorch."""

import sys
from importlib import import_module
from types import ModuleType
from typing import Any, Final

ADAPTERS: Final = tuple(f"sklearn.externals.array_api_compat.{library}" for library in ("torch", "cupy", "dask"))
"""Each imports that library, if it is installed."""


def import_skops() -> ModuleType:
    """Return ``skops.io``.

    It searches all packages of scikit-learn for estimators, and skips those that cannot be imported. The adapters have
    no estimators, and PyTorch would cost each of a model's processes seconds and much of its memory.
    """
    hidden: dict[str, Any] = {name: None for name in ADAPTERS if name not in sys.modules}
    sys.modules.update(hidden)
    try:
        return import_module("skops.io")
    finally:
        for name in hidden:
            sys.modules.pop(name, None)
