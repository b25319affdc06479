"""``agent.cli.site.new_site_files``: nothing is made, and no token spent, where a site cannot be made whole."""

import os
import shutil
import socket
import stat
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from agent.config.read import load

if TYPE_CHECKING:
    from conftest import Atoll, Outcome

CLAIMS = ("--name", "rome", "--region", "eu-south", "--tier", "edge", "--jurisdiction", "IT")
LISTEN = """[site]
state_dir = "{folder}/state"
[listen]
http_host = "127.0.62.2"
mesh_host = "127.0.62.2"
http_port = 18200
grpc_port = 18201
metrics_port = 18202
mesh_port = 18203
data_port = 18204
"""

Init = Callable[..., "Outcome"]


@pytest.fixture
def passphrase(tmp_path: Path) -> Path:
    path = tmp_path / "pass"
    path.write_text("long enough\n")
    return path


@pytest.fixture
def init(bare: "Atoll", passphrase: Path) -> Init:
    return lambda *words: bare("init", *words, *CLAIMS, "--passphrase-file", passphrase)


def files(folder: Path) -> list[str]:
    return sorted(str(path.relative_to(folder)) for path in folder.rglob("*"))


def test_settings_that_cannot_be_written_leave_nothing(init: Init, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    before = files(tmp_path)
    found = init("--config", tmp_path / "file" / "atoll.toml", "--state-dir", tmp_path / "a" / "b")
    assert (found.code, "Not a directory" in found.err) == (1, True)
    assert files(tmp_path) == before
    again = init("--config", tmp_path / "atoll.toml", "--state-dir", tmp_path / "a" / "b")
    assert again.code == 0


def test_a_founding_that_fails_midway_takes_all_back(
    init: Init, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    words = ("--config", tmp_path / "etc" / "atoll.toml", "--state-dir", tmp_path / "a" / "b")
    before = files(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr("agent.drivers.system.keystore.synced", _full)
        found = init(*words)
    assert (found.code, "No space left" in found.err) == (1, True)
    assert files(tmp_path) == before
    assert init(*words).code == 0


def _full(_: Path) -> None:
    raise OSError(28, "No space left on device")


def test_a_disk_without_room_is_told_before_anything_is_made(
    init: Init, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=5 << 20))
    before = files(tmp_path)
    found = init("--config", tmp_path / "atoll.toml", "--state-dir", tmp_path / "a")
    assert (found.code, "5 MiB are free" in found.err) == (1, True)
    assert files(tmp_path) == before


def test_a_port_of_the_settings_that_is_held_stops_it(init: Init, tmp_path: Path) -> None:
    config = tmp_path / "atoll.toml"
    config.write_text(LISTEN.format(folder=tmp_path))
    before = files(tmp_path)
    with socket.create_server(("127.0.62.2", 18_203)):
        found = init("--config", config)
    assert (found.code, "127.0.62.2:18203" in found.err) == (1, True)
    assert files(tmp_path) == before
    assert init("--config", config).code == 0


def test_the_agents_user_can_read_the_settings_whatever_the_umask(init: Init, tmp_path: Path) -> None:
    before = os.umask(0o077)
    try:
        found = init("--config", tmp_path / "etc" / "a.toml", "--state-dir", tmp_path / "v" / "s")
    finally:
        os.umask(before)
    assert found.code == 0
    modes = {name: stat.S_IMODE((tmp_path / name).stat().st_mode) for name in ("etc", "v", "v/s")}
    assert modes == {"etc": 0o755, "v": 0o755, "v/s": 0o700}
    assert stat.S_IMODE((tmp_path / "etc" / "a.toml").stat().st_mode) == 0o644
    assert load(tmp_path / "etc" / "a.toml").site.name == "rome"
