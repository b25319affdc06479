"""Which packages count as installed."""

import sys

from agent.drivers.system.installed_packages import version_of


def test_the_full_build_of_xgboost_stands_in_for_the_small_one(tmp_path, monkeypatch):
    folder = tmp_path / "xgboost-9.1.dist-info"
    folder.mkdir()
    (folder / "METADATA").write_text("Name: xgboost\nVersion: 9.1\n")
    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    assert version_of("xgboost-cpu") == "9.1"
    assert version_of("lightgbm") is None
