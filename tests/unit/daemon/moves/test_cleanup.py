"""The deletions before a site starts in another jurisdiction."""

import os
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest

from agent.config.read import parse
from agent.daemon.moves.cleanup import FILE_NAME, Cleanup, clean_up_after_move, schedule_cleanup
from agent.drivers.blobs.blob_store import BlobStore
from agent.features.streams.drivers.outbox import Outbox
from agent.foundation.errors import StoreFault


def moving(folder, *paths):
    settings = parse(f'[site]\nstate_dir = "{folder}"\nruntime_dir = "/run/none"', "atoll.toml")
    settings.identity_dir.mkdir(parents=True)
    schedule_cleanup(settings, Cleanup("FR", (), paths))
    return settings


async def start(settings, place="FR"):
    await clean_up_after_move(settings, place, (), BlobStore(settings.blobs_dir))


def write(folder, *names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("secret")


def files(folder):
    return {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}


async def test_only_events_whose_label_excludes_the_new_place_are_deleted(tmp_path):
    settings = moving(tmp_path)
    with closing(Outbox(settings.streams_dir)) as outbox:
        for sink, label in (("erp", ["DE"]), ("", ["DE", "AT"])):
            outbox.add("door", sink, label, [b'{"who":"secret"}'] * 300)
        for label in ((), ("DE", "FR")):
            outbox.add("door", "erp", label, [b'{"who":"anyone"}'])
        outbox.damaged_path.write_text("secret")
    await start(settings)
    assert not [file for file in files(tmp_path) if b"secret" in (tmp_path / file).read_bytes()]
    with closing(Outbox(settings.streams_dir)) as outbox:
        assert [event.label for event in outbox.next_batch("erp")] == [(), ("DE", "FR")]


async def test_a_damaged_outbox_is_deleted(tmp_path):
    write(tmp_path, "streams/outbox.db")
    await start(moving(tmp_path))
    assert files(tmp_path) == set()


async def test_the_next_start_finishes_a_deletion_that_stopped_at_any_file(tmp_path, monkeypatch):
    def stopping_at(step):
        calls, unlink = count(), os.unlink

        def unlink_or_stop(*arguments, **more):
            if next(calls) >= step:
                raise RuntimeError("crash")
            unlink(*arguments, **more)

        return unlink_or_stop

    for step in range(10):
        settings = moving(folder := tmp_path / str(step), "jobs/a", "samples/b", "c.log")
        write(folder, "jobs/a/work/1", "jobs/a/2", "samples/b/3", "c.log", "jobs/kept/4", f"blobs/data/{'ab' * 32}")
        with monkeypatch.context() as patch:
            patch.setattr(os, "unlink", stopping_at(step))
            with pytest.raises(RuntimeError, match="crash"):
                await start(settings)
        await start(settings)
        assert files(folder) == {"jobs/kept/4"}


async def test_deletions_on_another_disk_are_synced_before_the_list_goes(tmp_path, monkeypatch):
    settings, synced = moving(tmp_path / "state", "linked", "logs/a.log"), set()
    write(tmp_path, "disk/sample", "own/file", "state/logs/a.log")
    (tmp_path / "state/linked").symlink_to(tmp_path / "disk")
    (tmp_path / "disk/link").symlink_to(tmp_path / "own")

    def fsync(descriptor):
        if (settings.identity_dir / FILE_NAME).exists():
            synced.add(Path(f"/proc/self/fd/{descriptor}").readlink().name)

    monkeypatch.setattr(os, "fsync", fsync)
    await start(settings)
    assert synced >= {"disk", "logs"}
    assert files(tmp_path) == {"own/file"}


async def test_a_crash_before_the_new_certificate_deletes_nothing(tmp_path):
    write(tmp_path, "samples/b/3")
    await start(moving(tmp_path, "samples/b"), "DE")
    assert files(tmp_path) == {"samples/b/3"}


async def test_a_damaged_list_stops_the_start_and_is_named(tmp_path):
    settings = moving(tmp_path)
    write(settings.identity_dir, FILE_NAME)
    with pytest.raises(StoreFault, match="may not be in FR") as caught:
        await start(settings)
    assert FILE_NAME in caught.value.mend
