"""What the agent copies out of a folder that hosts can write to."""

import os
from contextlib import closing

import pytest

from agent.features.launcher.drivers.attempt import delete_earlier_attempts
from agent.features.launcher.drivers.attempt_folder import AttemptFolder


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "keys").mkdir()
    (tmp_path / "keys/update").write_text("the site's key")
    (tmp_path / "taken").mkdir()
    with closing(AttemptFolder(tmp_path, "a-")) as made:
        (made.path / "work").mkdir()
        yield made


def take(folder, bytes_max=100):
    target = folder.path.parent / "taken"
    folder.take("work", target, lambda name: name != "unwanted", bytes_max, 10)
    return {str(path.relative_to(target)): path.read_text() for path in target.rglob("*") if path.is_file()}


def test_wanted_files_and_folders_are_copied_within_the_limit(folder):
    (folder.path / "work/checkpoint").mkdir()
    for name in ("update", "unwanted", "checkpoint/unwanted"):
        (folder.path / "work" / name).write_text("1234")
    assert take(folder) == {"update": "1234", "checkpoint/unwanted": "1234"}
    with pytest.raises(OSError, match="disk_mib"):
        take(folder, 7)


@pytest.mark.parametrize("make", [lambda path: path.symlink_to("../../keys/update"), os.mkfifo])
def test_a_link_or_a_pipe_is_refused(folder, make):
    make(folder.path / "work/update")
    with pytest.raises(OSError, match=r"symbolic links|not a regular file"):
        take(folder)


@pytest.mark.parametrize("link", ["work/inner", "work"])
def test_a_link_to_a_folder_is_not_followed(folder, link):
    if link == "work":
        (folder.path / link).rmdir()
    (folder.path / link).symlink_to(folder.path.parent / "keys")
    assert take(folder) == {}


def test_only_this_site_s_earlier_attempts_are_deleted(tmp_path):
    for name in ("site-old-1", "site-new-1", "other-old-1"):
        (tmp_path / name).mkdir()
    delete_earlier_attempts(tmp_path, "site-new-")
    assert sorted(path.name for path in tmp_path.iterdir()) == ["other-old-1", "site-new-1"]
