import asyncio
import errno
from dataclasses import replace
from pathlib import Path

import pytest

from agent.drivers.training import shard_folders
from agent.drivers.training.shard_folders import ShardFolders
from agent.logic.training.shard_selection import shared_data_of
from agent.logic.training.trainer_messages import AttemptFailed, Interrupted, LocalData
from agent.wire.catalog_documents import Job
from tests.shard_files import FolderSource, numbered

JOB = Job("a-00000001", "", "shared:corpus", (), 3, 1, 8, 0.1, 0, 1, 60.0, "", ())
DATA = shared_data_of(JOB)


@pytest.fixture
def folders(tmp_path) -> ShardFolders:
    made = ShardFolders(tmp_path.joinpath)
    made.source = FolderSource(tmp_path / "cache", numbered(tmp_path / "cache", [3, 3, 3], [3]))
    return made


def listed(data) -> list[str]:
    return sorted(path.name for path in Path(data.path).iterdir())


@pytest.mark.parametrize("has_links", [True, False])
async def test_a_round_finds_only_its_own_shards(folders, tmp_path, monkeypatch, has_links) -> None:
    def refuse(*_):
        raise OSError(errno.EXDEV, "another file system")

    if not has_links:
        monkeypatch.setattr(Path, "hardlink_to", refuse)
    async with folders.filled(JOB, DATA, [0, 2]) as data:
        assert listed(data) == ["index", "shard-0", "shard-2", "shard-3"]
        assert (tmp_path / JOB.id / "shards/shard-2").read_bytes() == (tmp_path / "cache/shard-2").read_bytes()
        assert folders.source.pinned == {0, 2}
    assert (listed(data), folders.source.pinned) == (["index", "shard-3"], set())
    (tmp_path / JOB.id / "shards/shard-0").touch()  # as a killed agent leaves it
    async with folders.filled(JOB, DATA, [1]) as data, folders.filled(replace(JOB, id="b-00000002"), DATA) as other:
        assert (listed(data), listed(other)) == (["index", "shard-1", "shard-3"], ["index", "shard-3"])
    assert [path.name for path in Path(data.path).parent.iterdir()] == ["shards"]


async def test_the_shards_for_validation_are_asked_for_again_only_after_a_failure(folders) -> None:
    async with folders.filled(JOB, DATA):
        pass
    with pytest.raises(AttemptFailed):
        async with folders.filled(JOB, DATA, [0]):
            raise AttemptFailed("cannot read shard 3")
    async with folders.filled(JOB, DATA):
        assert folders.source.opened == [3, 0, 3]


async def test_a_wait_is_reported_and_ends_when_the_job_is_released(folders, monkeypatch) -> None:
    monkeypatch.setattr(shard_folders, "PROGRESS_EVERY_S", 0.001)
    folders.source.arrival = asyncio.Event()
    with pytest.raises(Interrupted):
        async with folders.filled(JOB, DATA, [0], lambda _: folders.release(JOB.id)):
            pass


async def test_private_data_get_no_folder(folders, tmp_path) -> None:
    async with folders.filled(JOB, LocalData("/srv/rows.csv")) as data:
        assert data == LocalData("/srv/rows.csv")
    assert not (tmp_path / JOB.id).exists()
