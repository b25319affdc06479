"""With a package that imports its modules as torchvision does; ``tests/process/jobs`` has the real one."""

import importlib
import sys
from pathlib import Path

import pytest

from agent.workers.bundles.torchvision_import import allow_missing_operators


@pytest.mark.parametrize("has_operators", [True, False])
def test_shapes_are_registered_only_for_operators_that_exist(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, has_operators: bool
) -> None:
    (package := tmp_path / "torchvision").mkdir()
    (package / "__init__.py").write_text("from . import extension, _meta_registrations")
    (package / "extension.py").write_text(f"_has_ops = lambda: {has_operators}")
    (package / "_meta_registrations.py").write_text("meta_nms = 1")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    allow_missing_operators()
    try:
        shapes = importlib.import_module("torchvision")._meta_registrations
    finally:
        for name in [module for module in sys.modules if module.partition(".")[0] == "torchvision"]:
            del sys.modules[name]
    assert hasattr(shapes, "meta_nms") == has_operators
