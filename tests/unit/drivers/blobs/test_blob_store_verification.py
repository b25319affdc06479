"""How long a file that was verified counts as intact."""

from unittest.mock import AsyncMock

from agent.drivers.blobs import blob_store
from agent.drivers.blobs.blob_store import VERIFIED_BYTES, VERIFIED_FOR_S, BlobStore


async def test_a_shard_counts_as_intact_for_as_long_as_its_whole_model_would(tmp_path, monkeypatch):
    store = BlobStore(tmp_path)
    digest = await store.put_bytes(b"a shard")
    later = blob_store.monotonic_s() + 2 * VERIFIED_FOR_S
    monkeypatch.setattr(blob_store, "monotonic_s", lambda: later)
    monkeypatch.setattr(store, "check", check := AsyncMock())
    await store.verified_path(digest, 30 * VERIFIED_BYTES)
    check.assert_not_awaited()
    await store.verified_path(digest)
    check.assert_awaited_once()
