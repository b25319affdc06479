"""A site's start count and its members' addresses outlive the database."""

from types import SimpleNamespace

import pytest

from agent.daemon.core.last_run import ADDRESSES_MAX, LastRunFile
from agent.daemon.core.startup_state_loading import JOIN_SEEDS, token_seeds
from agent.drivers.database.store import Store
from agent.foundation.database_write_requests import Put
from agent.wire.membership_records import Endpoint, InboundBlock

ME, OTHER = bytes([250]) * 32, bytes([251]) * 32
SEED = ("2001:db8::1", 7411)


def record(number, closed=0):
    endpoint = Endpoint(f"192.0.2.{number}", 7411, 7412)
    site = bytes([number]) * 32
    return SimpleNamespace(
        site=site, endpoint=endpoint, addresses=(), closed=closed, features=0, is_metered=False, status="alive"
    )


@pytest.fixture
async def store(tmp_path):
    store = await Store.open(tmp_path / "atoll.db")
    await store.commit([Put("meta", {"key": JOIN_SEEDS, "value": "[2001:db8::1]:7411"})])
    yield store
    await store.close()


async def test_a_new_database_gets_the_tokens_address_and_that_of_a_later_hub(tmp_path, store):
    file = LastRunFile(tmp_path, ME)
    await file.note_start(store, 7)
    hub = record(99)
    await file.note_members([record(1, InboundBlock.MESH), *map(record, range(2, 40)), hub], [hub.site])
    await file.note_members([], [])

    await store.commit([Put("meta", {"key": JOIN_SEEDS, "value": ""})])
    file = LastRunFile(tmp_path, ME)
    await file.restore_addresses(store)
    addresses = await token_seeds(store)
    assert addresses[:3] == (SEED, ("192.0.2.99", 7411), ("192.0.2.2", 7411))
    assert (len(addresses), file.stored.boot_epoch) == (ADDRESSES_MAX, 7)


async def test_a_damaged_file_or_that_of_a_former_identity_is_written_anew(tmp_path, store):
    await LastRunFile(tmp_path, OTHER).note_start(store, 7)
    assert LastRunFile(tmp_path, ME).stored.boot_epoch == 0
    (tmp_path / "last-run.json").write_text("{")
    await LastRunFile(tmp_path, ME).note_start(store, 3)
    assert LastRunFile(tmp_path, ME).stored.boot_epoch == 3
