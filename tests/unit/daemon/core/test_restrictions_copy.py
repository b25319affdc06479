"""Policies and revocations outlive the database."""

from contextlib import asynccontextmanager
from datetime import UTC, datetime

import pytest

from agent.daemon.core.restrictions_copy import RestrictionsCopy, apply_restrictions, mark_missing_database, read_copy
from agent.daemon.core.store_queries import read_rows
from agent.daemon.trust.log_loading import open_trust
from agent.drivers.database.store import Store
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import Corruption
from agent.foundation.state_entries import StateFile
from agent.logic.identity.document_signing import sign_document
from agent.logic.identity.trust_log_signing import sign_revocation
from agent.wire.catalog_documents import Policy, Stamp
from agent.wire.messagepack_codec import pack
from tests.unit.drivers.cluster_of_site_keys import founded


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    return founded(tmp_path_factory.mktemp("keys") / "hub")


@asynccontextmanager
async def open_database(path):
    store = await Store.open(path)
    try:
        yield store
    finally:
        await store.close()


def put_policy(keys, name, wall_ms):
    document = sign_document(keys.admin, Stamp(wall_ms, 0), Policy("policy", name, ("DE",)))
    return Put("documents", {"kind": "policy", "name": name, "document": pack(document)})


async def read_documents(store):
    return await read_rows(store, "SELECT kind, name, document FROM documents ORDER BY name")


async def test_the_newer_of_the_copied_and_the_stored_policy_counts(tmp_path, keys):
    copied = [put_policy(keys, name, 2) for name in "abc"]
    async with open_database(tmp_path / "lost.db") as store:
        await RestrictionsCopy(tmp_path, store, keys.cluster).commit(copied)
    later = put_policy(keys, "c", 3)
    async with open_database(tmp_path / "restored.db") as store:
        await store.commit([put_policy(keys, "b", 1), later])
        await apply_restrictions(tmp_path, store, keys)
        assert await read_documents(store) == [copied[0].row, copied[1].row, later.row]


async def test_a_revoked_site_stays_revoked_in_a_new_database(tmp_path, keys):
    revoked = bytes([1]) * 32
    async with open_database(tmp_path / "lost.db") as store:
        log = await open_trust(store, keys)
        writes = log.submit(sign_revocation(log, revoked, "", keys.admin, datetime.now(UTC)))
        await RestrictionsCopy(tmp_path, store, keys.cluster).commit(writes)
    async with open_database(tmp_path / "new.db") as store:
        await apply_restrictions(tmp_path, store, keys)
        assert (await open_trust(store, keys)).revoked() == {revoked}


async def test_the_copy_of_another_cluster_is_not_applied(tmp_path, keys):
    async with open_database(tmp_path / "former.db") as store:
        await RestrictionsCopy(tmp_path, store, bytes(32)).commit([put_policy(keys, "a", 1)])
    async with open_database(tmp_path / "new.db") as store:
        await apply_restrictions(tmp_path, store, keys)
        assert await read_documents(store) == []


async def test_a_changed_or_cut_copy_is_reported(tmp_path, keys):
    path = tmp_path / StateFile.RESTRICTIONS
    async with open_database(tmp_path / "atoll.db") as store:
        await RestrictionsCopy(tmp_path, store, keys.cluster).commit([put_policy(keys, "a", 1)])
        content = path.read_bytes()
        for damaged in (b"", content[:-1], content.replace(b"DE", b"US")):
            path.write_bytes(damaged)
            with pytest.raises(Corruption, match=StateFile.RESTRICTIONS):
                await apply_restrictions(tmp_path, store, keys)


async def test_a_copy_that_the_disk_refused_is_written_with_the_next_commit(tmp_path, keys):
    policy = put_policy(keys, "a", 1)
    async with open_database(tmp_path / "atoll.db") as store:
        copy = RestrictionsCopy(tmp_path, store, keys.cluster)
        (tmp_path / StateFile.RESTRICTIONS).mkdir()
        await copy.commit([policy])
        (tmp_path / StateFile.RESTRICTIONS).rmdir()
        await copy.commit([Put("meta", {"key": "other", "value": 1})])
    assert read_copy(tmp_path).documents == [policy.row]


async def test_a_missing_database_counts_as_damaged_once_the_site_has_run(tmp_path, keys):
    path = tmp_path / "atoll.db"
    for has_run in (False, True):
        mark_missing_database(path, keys.cluster)
        async with open_database(path) as store:
            assert bool(store.findings) == has_run
            await RestrictionsCopy(tmp_path, store, keys.cluster).refresh()
        path.unlink()
