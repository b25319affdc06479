"""A program that lacks a feature does not pass over that feature's data."""

import pytest

from agent.config.read import parse
from agent.daemon.moves.cleanup import FILE_NAME, Cleanup, clean_up_after_move, schedule_cleanup
from agent.daemon.state import stores
from agent.drivers.blobs.blob_store import BlobStore
from agent.foundation.errors import Refused


def test_every_entry_that_may_have_restricted_data_has_a_store():
    assert {*stores.RESTRICTED} <= {store.entry for store in stores.list_stores()}
    assert [store.entry for store in stores.list_backed_up_stores()] == [*stores.BACKED_UP]


def test_no_two_stores_have_one_position():
    positions = [store.position for store in stores.list_stores()]
    assert positions == sorted(set(positions))


@pytest.mark.parametrize("name", ["totals.db", "usage.db", "streams/outbox.db", "samples/a/samples.db"])
async def test_a_moved_site_does_not_start_with_data_that_it_cannot_read(tmp_path, monkeypatch, name):
    monkeypatch.setattr(stores, "list_stores", tuple)
    settings = parse(f'[site]\nstate_dir = "{tmp_path}"\nruntime_dir = "/run/none"', "atoll.toml")
    settings.identity_dir.mkdir()
    schedule_cleanup(settings, Cleanup("FR", (), ()))
    file = tmp_path / name
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("secret")
    with pytest.raises(Refused, match=name.partition("/")[0]):
        await clean_up_after_move(settings, "FR", (), BlobStore(settings.blobs_dir))

    (tmp_path / name).unlink()
    if name.startswith("samples"):
        file.parent.rmdir()
    await clean_up_after_move(settings, "FR", (), BlobStore(settings.blobs_dir))
    assert not (settings.identity_dir / FILE_NAME).exists()
