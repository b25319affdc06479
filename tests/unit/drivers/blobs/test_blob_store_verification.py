"""How long a file that was verified counts as intact."""

import asyncio
import os
from unittest.mock import AsyncMock, Mock

import pytest

from agent.drivers.blobs import blob_store
from agent.drivers.blobs.blob_store import VERIFIED_BYTES, VERIFIED_FOR_S, BlobStore
from agent.foundation.errors import Corruption


async def test_a_shard_counts_as_intact_for_as_long_as_its_whole_model_would(tmp_path, monkeypatch):
    store = BlobStore(tmp_path)
    digest = await store.put_bytes(b"a shard")
    later = blob_store.monotonic_s() + 2 * VERIFIED_FOR_S
    monkeypatch.setattr(blob_store, "monotonic_s", lambda: later)
    monkeypatch.setattr(store, "check", check := AsyncMock())
    await store.recently_verified_path(digest, 30 * VERIFIED_BYTES)
    check.assert_not_awaited()
    await store.recently_verified_path(digest)
    check.assert_awaited_once()


async def test_damage_that_keeps_the_size_and_time_of_a_new_file_is_found_before_its_use(tmp_path):
    store = BlobStore(tmp_path)
    digest = await store.put_bytes(b"weights")
    path = await store.verified_path(digest)
    before = path.stat()
    path.write_bytes(b"Weights")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    with pytest.raises(Corruption):
        await store.verified_path(digest)
    assert not store.is_held(digest)


async def test_workers_that_load_a_file_together_share_one_check_even_if_the_first_gives_up(tmp_path, monkeypatch):
    store = BlobStore(tmp_path)
    digest = await store.put_bytes(b"weights")
    monkeypatch.setattr(store, "read_chunk", read_chunk := Mock(wraps=store.read_chunk))
    first, *others = (asyncio.create_task(store.verified_path(digest)) for _ in range(4))
    await asyncio.sleep(0)
    first.cancel()
    assert await asyncio.gather(*others) == [store.path(digest)] * 3
    assert read_chunk.call_count == 1
    await store.verified_path(digest)
    assert read_chunk.call_count == 2
