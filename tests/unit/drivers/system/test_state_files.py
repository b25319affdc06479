"""A file is replaced whole or not at all."""

import os
import subprocess
import sys

import pytest

from agent.drivers.system.state_files import BY_UMASK, PRIVATE, PUBLIC, open_replacement, read_owner, replace_file

CONFINED = """
import sys
from pathlib import Path
from agent.drivers.system.state_files import move_into_place, replace_file
from agent.workers.sandbox.sandbox import confine
folder = Path(sys.argv[1])
confine(read=[], write=[folder])
replace_file(folder / "first", b"new")
move_into_place(folder / "first", folder / "second")
"""


@pytest.mark.parametrize("is_durable", [True, False])
def test_the_content_is_synced_before_the_rename_and_the_folder_after_it(tmp_path, monkeypatch, is_durable):
    path = tmp_path / "file"
    synced = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append((os.fstat(descriptor).st_ino, path.exists())))
    replace_file(path, b"new", is_durable=is_durable)
    assert synced == [(path.stat().st_ino, False), (tmp_path.stat().st_ino, True)] * is_durable


def test_a_failed_write_leaves_the_old_file_and_no_draft(tmp_path):
    path = tmp_path / "file"
    path.write_bytes(b"old")
    (tmp_path / ".file.new").symlink_to(path)
    with pytest.raises(TypeError), open_replacement(path) as file:
        file.writelines([b"new", None])
    assert path.read_bytes() == b"old"
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize(("mode", "expected"), [(PRIVATE, 0o600), (PUBLIC, 0o644), (BY_UMASK, 0o640)])
def test_the_file_gets_its_mode_and_owner(tmp_path, mode, expected):
    path = tmp_path / "file"
    umask = os.umask(0o027)
    try:
        replace_file(path, b"", mode=mode, owner=(7, 8))
    finally:
        os.umask(umask)
    assert path.stat().st_mode & 0o777 == expected
    assert (read_owner(path) == (7, 8)) == (os.geteuid() == 0)


@pytest.mark.process
def test_a_sandboxed_worker_can_replace_files(tmp_path):
    subprocess.run([sys.executable, "-c", CONFINED, tmp_path], check=True)
    assert (tmp_path / "second").read_bytes() == b"new"
