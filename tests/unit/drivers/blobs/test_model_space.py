"""A model's files are fetched only if all of them fit."""

import pytest

from agent.drivers.blobs.file_writing import BlobFiles
from agent.drivers.blobs.model_space import ModelSpace
from agent.foundation.errors import DiskFull, StoreFault

FIRST, SECOND = (bytes([1]) * 32, bytes([2]) * 32), (bytes([3]) * 32, bytes([4]) * 32)


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.setattr("agent.drivers.blobs.quota._free_bytes", lambda _: 100_000)
    files = BlobFiles(tmp_path, reserve_bytes=10_000)
    files.make_folders()
    return files


def test_only_what_is_missing_must_fit(files):
    space = ModelSpace(files, lambda _: False)
    with pytest.raises(DiskFull, match=r"136\.7 KiB are needed, 97\.7 KiB are free"):
        space.promise(FIRST, 140_000)
    with (files.partial / FIRST[1].hex()).open("wb") as holes:
        holes.truncate(70_000)
    with pytest.raises(DiskFull):
        space.promise(FIRST, 140_000)
    (files.data / FIRST[0].hex()).write_bytes(bytes(70_000))
    space.promise(FIRST, 140_000)


def test_a_second_model_waits_while_the_first_needs_the_space(files):
    fetching = set()
    space = ModelSpace(files, fetching.__contains__)
    space.promise(FIRST, 60_000)
    fetching.add(FIRST[0])
    space.promise(FIRST, 60_000)
    with pytest.raises(DiskFull, match=r"58\.6 KiB are kept for other downloads"):
        space.promise(SECOND, 60_000)
    fetching.clear()
    space.promise(SECOND, 60_000)


def test_the_quota_counts_all_files(files):
    files.room.bytes_max = 50_000
    with pytest.raises(StoreFault, match=r"58\.6 KiB more are needed"):
        ModelSpace(files, lambda _: False).promise(FIRST, 60_000)


@pytest.mark.parametrize("quota_bytes", [0, 60_000])
def test_nothing_is_deleted_for_a_model_that_could_never_fit(files, quota_bytes):
    (files.data / SECOND[0].hex()).write_bytes(bytes(50_000))
    files.room.bytes_max, told = quota_bytes, []
    files.room.on_full = lambda: told.append("make room")
    space = ModelSpace(files, lambda _: False)
    with pytest.raises(StoreFault):
        space.promise(FIRST, 1_000_000)
    assert not told
    with pytest.raises(StoreFault):
        space.promise(FIRST, 20_000 if quota_bytes else 120_000)
    assert told
