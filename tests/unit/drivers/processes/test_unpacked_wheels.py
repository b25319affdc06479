"""Folders with unpacked wheels: shared, usable by a process, and deleted when there are too many."""

import hashlib
import os
import subprocess
import sys

import pytest
from wheel_files import OWN_TAG, compiled_module, make_wheel

from agent.drivers.processes import unpacked_wheels
from agent.drivers.processes.unpacked_wheels import UnpackedWheels
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.logic.bundles.locked_wheels import Wheel
from agent.logic.training.trainer_messages import AttemptFailed

pytestmark = pytest.mark.process

SOURCE = (SourceFile("a.py", b""),)
USE = """
import sys
from pathlib import Path
from agent.workers.bundles.package_path import add_packages
from agent.workers.sandbox.sandbox import confine
add_packages(Path(sys.argv[1]))
confine(read=(Path(sys.argv[1]),))
from brought import _json
print(_json.__file__, flush=True)
sys.stdin.read()
"""


def bundle(path, *needs):
    content = path.read_bytes()
    lock = (Wheel(path.name, len(content), hashlib.sha256(content).digest()),)
    return CodeBundle("a.py", SOURCE, needs, wheels=lock)


async def test_a_compiled_package_is_used_from_a_folder_that_stays_meanwhile(tmp_path, monkeypatch):
    name, content = compiled_module()
    files = {"brought/__init__.py": "", f"brought/{name}": content}
    wheel = make_wheel(tmp_path, tag=OWN_TAG, files=files)
    wheels = UnpackedWheels(tmp_path / "packages")
    folder = await wheels.folder(bundle(wheel, "brought==1.0"), wheel)
    assert folder == await wheels.folder(bundle(wheel, "brought"), None), "it is there already"
    command = [sys.executable, "-c", USE, str(folder)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as using:  # noqa: ASYNC220 - nothing else runs
        assert using.stdout.readline().decode().strip() == str(folder / "brought" / name)
        monkeypatch.setattr(unpacked_wheels, "KEPT_BYTES_MAX", 0)
        monkeypatch.setattr(unpacked_wheels, "STARTING_S", 0.0)
        os.utime(folder, (0, 0))
        other = make_wheel(tmp_path, "other")
        assert (await wheels.folder(bundle(other, "other"), other)).exists()
        assert folder.exists()
    third = make_wheel(tmp_path, "third")
    newest = await wheels.folder(bundle(third, "third"), third)
    assert [*wheels.root.iterdir()] == [newest]


async def test_only_missing_packages_are_unpacked(tmp_path):
    wheel = make_wheel(tmp_path)
    wheels = UnpackedWheels(tmp_path / "packages")
    assert await wheels.folder(bundle(wheel, "packaging"), wheel) is None
    assert not wheels.root.exists()
    with pytest.raises(AttemptFailed, match="not here yet"):
        await wheels.folder(bundle(wheel, "brought"), None)
    (tmp_path / "damaged").write_bytes(b"PK")
    with pytest.raises(AttemptFailed, match="is not the file that belongs to the code"):
        await wheels.folder(bundle(wheel, "brought"), tmp_path / "damaged")
    assert [*wheels.root.iterdir()] == []


async def test_a_folder_that_a_model_deletes_meanwhile_does_not_fail_a_job(tmp_path, monkeypatch):
    def gone(folder):
        raise FileNotFoundError(folder)

    monkeypatch.setattr(unpacked_wheels, "_size_of", gone)
    wheel = make_wheel(tmp_path)
    folder = await UnpackedWheels(tmp_path / "packages").folder(bundle(wheel, "brought"), wheel)
    assert folder.exists()
