"""A comparison that cannot be finished does not stop a push, and is not taken for a success."""

import sys
from pathlib import Path

import pytest

from agent.drivers.processes import converter_process
from agent.features.language.cli import conversion_check
from agent.features.language.cli.conversion_check import compare


@pytest.mark.parametrize(
    ("program", "why"),
    [
        ("import os; os.kill(os.getpid(), 9)", "the process was killed, probably for lack of memory"),
        ("raise SystemExit('no such class')", "no such class"),
        ("""print('["unknown", "memory is short"]')""", "memory is short"),
    ],
)
def test_the_reason_is_said(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, program: str, why: str) -> None:
    monkeypatch.setattr(converter_process, "module_command", lambda *_: [sys.executable, "-c", program])
    assert compare(tmp_path, tmp_path, {}, mend="") == f"the model is not compared with its original: {why}"
    monkeypatch.setattr(conversion_check, "PACKAGES", ("no_such_package",))
    assert "no_such_package is missing" in compare(tmp_path, tmp_path, {}, mend="")
