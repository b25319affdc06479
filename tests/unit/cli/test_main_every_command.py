"""No command ends in a traceback, whatever the machine is like: each one is run in every circumstance."""

import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.effort import portion

EVERY_COMMAND = Path(__file__).with_name("every_command.py")
USAGE, INTERRUPTED = 2, 130
COMMANDS_MIN = portion(60, 4)
pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]


def start(*arguments: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, str(EVERY_COMMAND), *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd="/",
        env={**os.environ, "PYTHONPATH": str(EVERY_COMMAND.parents[3])},
    )


@pytest.fixture(scope="module")
def loaded() -> Iterator[subprocess.Popen[str]]:
    """A process that has loaded the program, and runs the commands in copies of itself."""
    with start() as process:
        yield process
        process.communicate()


def run(process: subprocess.Popen[str], circumstance: str, *options: str) -> dict[str, tuple[int, str]]:
    assert process.stdin
    assert process.stdout
    process.stdin.write(json.dumps([circumstance, *options]) + "\n")
    process.stdin.flush()
    return read(process.stdout.readline())


def read(line: str) -> dict[str, tuple[int, str]]:
    found: dict[str, tuple[int, str]] = json.loads(line)
    assert len(found) >= COMMANDS_MIN
    return found


def check(found: dict[str, tuple[int, str]]) -> None:
    wrong = {
        command: told
        for command, (code, told) in found.items()
        if code not in {0, 1, USAGE, 3, INTERRUPTED}
        or any(word in told for word in ("Traceback", "Exception ignored", "a defect in Atoll"))
        or (code == 1 and told and ("atoll: " not in told or "\n  " not in told))
    }
    assert not wrong


@pytest.fixture
def site(founded: Path, tmp_path: Path) -> Path:
    """A copy of a founded site that a test may break; its settings file."""
    folder = tmp_path / "site"
    shutil.copytree(founded.parent, folder)
    config = folder / "atoll.toml"
    config.write_text(
        f'[site]\nstate_dir = "{folder}/state"\n[listen]\nhttp_host = "127.0.0.1"\n'
        'mesh_host = "127.0.0.1"\n[discovery]\nmdns = false\n'
    )
    return config


@pytest.fixture
def silent(tmp_path: Path) -> Iterator[Path]:
    """An agent that takes connections and never answers."""
    path = tmp_path / "silent.sock"
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(path))
        server.listen(200)
        yield path


def test_without_settings(loaded: subprocess.Popen[str], tmp_path: Path) -> None:
    check(run(loaded, "no site", f"--config={tmp_path}/nowhere/atoll.toml"))


def test_with_missing_packages(site: Path) -> None:
    found = read(start("missing packages", f"--config={site}").communicate()[0])
    check(found)
    told = found["join atoll1.nonsense"][1]
    assert "the Python package" in told
    assert "is missing" in told


@pytest.mark.parametrize("circumstance", ["closed streams", "full output", "no reader", "ASCII"])
def test_with_output_that_takes_nothing_or_little(
    loaded: subprocess.Popen[str], socket_path: Path, founded: Path, circumstance: str
) -> None:
    check(run(loaded, circumstance, f"--config={founded}", f"--socket={socket_path}"))


def test_with_an_interrupt(loaded: subprocess.Popen[str], silent: Path, founded: Path) -> None:
    found = run(loaded, "interrupt", f"--config={founded}", f"--socket={silent}")
    check(found)
    assert found["status"] == [INTERRUPTED, ""]


@pytest.mark.parametrize("damage", ["cut", "gone", "folder"])
def test_with_a_damaged_state_folder(loaded: subprocess.Popen[str], site: Path, damage: str) -> None:
    for path in [*(site.parent / "state").rglob("*")]:
        if not path.is_file():
            continue
        data = path.read_bytes()
        path.unlink()
        if damage == "cut":
            path.write_bytes(data[: len(data) // 2])
        elif damage == "folder":
            path.mkdir()
    check(run(loaded, "damaged", f"--config={site}"))


@pytest.mark.parametrize("text", [b"\xff\xfe\x00", b"a = [" * 9])
def test_with_damaged_settings(loaded: subprocess.Popen[str], site: Path, text: bytes) -> None:
    site.write_bytes(text)
    check(run(loaded, "damaged", f"--config={site}"))


@pytest.mark.root
@pytest.mark.parametrize("closed", [".", "atoll.toml"])
def test_without_permission(loaded: subprocess.Popen[str], site: Path, closed: str) -> None:
    outermost_mode = site.parents[-2].stat().st_mode
    for folder in site.parents:
        if Path("/tmp") in folder.parents and folder.stat().st_uid == os.getuid():
            folder.chmod(0o755)
    assert site.parents[-2].stat().st_mode == outermost_mode, "/tmp belongs to the whole machine"
    if (site.parent / closed).is_dir():
        (site.parent / closed).chmod(0o700)
    else:
        site.chmod(0o600)
    check(run(loaded, "stranger", f"--config={site}"))


@pytest.mark.root
def test_with_a_read_only_disk(loaded: subprocess.Popen[str], site: Path) -> None:
    check(run(loaded, "read-only", f"--config={site}"))
