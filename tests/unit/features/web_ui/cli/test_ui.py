"""``atoll ui``: who can read the link."""

import webbrowser
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.cli.shared import browser_link
from agent.features.web_ui.cli import ui as module

URL = "http://127.0.0.1:8003/#link=5ec3e7"


def test_the_link_is_not_among_the_arguments_of_the_browser(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    opened: list[str] = []
    client: Any = SimpleNamespace(post=lambda _: {"url": URL}, is_login=False)
    monkeypatch.setattr(module, "admin_client", lambda _: client)
    monkeypatch.setattr(webbrowser, "open", opened.append)
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("DISPLAY", ":0")
    monkeypatch.delenv("SSH_CONNECTION", raising=False)
    file = tmp_path / browser_link.FILE
    file.write_text("of the last time")
    file.chmod(0o644)
    assert module.ui(SimpleNamespace(json=False, read_only=False)) == 0  # type: ignore[arg-type]
    assert opened == [file.as_uri()]
    assert file.stat().st_mode & 0o777 == 0o600
    assert f"url={URL}" in file.read_text()
    assert URL in capsys.readouterr().out
