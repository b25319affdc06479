"""The upload limit of blobs, and large manifests (access to them: process/test_forwarding_process)."""

import asyncio
import hashlib
import tracemalloc

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from agent.foundation.errors import Busy
from agent.foundation.ids import Digest, SiteId
from agent.gateway.rest import blob_serving as module
from agent.gateway.rest.blob_serving import READER_S, BlobEndpoints, Readers, UploadQueue
from agent.logic.distribution.manifest import ChunkHashes, Manifest, build, digest_of, encode
from agent.wire.limits import CHUNK_BYTES

BLOB = Digest(b"b" * 32)
ONE, OTHER = SiteId(b"1" * 32), SiteId(b"2" * 32)


async def test_turns_come_in_time_and_one_that_is_given_up_holds_up_nobody() -> None:
    line = UploadQueue(100_000.0)
    async with asyncio.timeout(5):
        await line.turn(ONE, 25_000)  # the burst
        waiting = [asyncio.create_task(line.turn(ONE, 1000)) for _ in range(3)]
        other = asyncio.create_task(line.turn(OTHER, 1000))
        await asyncio.sleep(0)
        waiting[1].cancel()
        await asyncio.gather(waiting[0], waiting[2], other)
    assert waiting[1].cancelled()


async def test_who_would_wait_too_long_is_refused() -> None:
    line = UploadQueue(100.0)
    first = asyncio.create_task(line.turn(ONE, 2000))
    await first
    long = asyncio.create_task(line.turn(ONE, 2000))
    await asyncio.sleep(0)
    with pytest.raises(Busy, match="more is asked for than this site may send"):
        await line.turn(OTHER, 1)
    long.cancel()


def test_a_reader_counts_itself_whatever_was_forgotten_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    """A slow disk, or many other blobs, between its question and the answer."""
    monkeypatch.setattr(module, "BLOBS_MAX", 1)
    readers = Readers()
    readers.note(BLOB, ONE, 0.0)
    readers.note(BLOB, OTHER, 1.0)
    assert [readers.connections(BLOB, site, 1.0) for site in (ONE, OTHER)] == [(2, 0), (2, 1)]
    assert readers.connections(BLOB, ONE, READER_S + 0.5) == (2, 0), "it asks now, however late"
    assert readers.connections(BLOB, OTHER, 99.0) == (1, 0)
    readers.note(Digest(b"o" * 32), OTHER, 99.0)
    assert readers.connections(BLOB, ONE, 99.0) == (1, 0), "the blob's readers are forgotten"
    assert not readers.is_reading(BLOB, ONE, 99.0)


def test_readers_of_one_blob_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "READERS_MAX", 2)
    readers = Readers()
    for at_s, site in enumerate((ONE, OTHER, SiteId(b"3" * 32))):
        readers.note(BLOB, site, float(at_s))
    assert not readers.is_reading(BLOB, ONE, 2.0)
    assert readers.connections(BLOB, ONE, 2.0) == (2, 0), "never more than a holding can say"


async def test_sites_that_fetch_a_large_manifest_together_share_one_copy_of_it(tmp_path) -> None:
    count, sites = 1 << 18, 8
    encoded = encode(Manifest(count * CHUNK_BYTES, CHUNK_BYTES, ChunkHashes(build([b"x"]).chunks.entries * count)))
    digest = digest_of(encoded)
    (tmp_path / "manifests").mkdir()
    (tmp_path / "manifests" / digest.hex()).write_bytes(encoded)
    blobs, app = BlobEndpoints(None, None, tmp_path, None, 0.0, ""), web.Application()

    async def allowed(_request):
        return digest

    async def hash_of(response):
        found = hashlib.sha256()
        async for piece in response.content.iter_any():
            found.update(piece)
        return found.digest()

    blobs._allowed = allowed
    app.router.add_get("/", blobs.manifest)
    async with TestClient(TestServer(app)) as client:
        tracemalloc.start()
        responses = await asyncio.gather(*(client.get("/") for _ in range(sites)))
        hashes = [await hash_of(response) for response in responses]
        _, peak_bytes = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    assert hashes == [digest] * sites
    assert peak_bytes < 3 * len(encoded)
