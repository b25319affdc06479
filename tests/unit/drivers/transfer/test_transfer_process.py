"""Both ends of a stream in a real transfer process, on a socket pair."""

import asyncio
import contextlib
import os
import socket
from dataclasses import replace

import psutil
import pytest

import agent
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.blobs.file_writing import BlobFiles, PartialFile
from agent.drivers.transfer import transfer_process
from agent.drivers.transfer.transfer_process import MODULE, TransferProcess
from agent.foundation.errors import Busy, Unreachable
from agent.wire.internal.transfers import FetchRun, StartReceiving, StartSending, StreamedBlob, TurnGranted
from agent.wire.limits import CHUNK_BYTES
from tests.unit.drivers.cluster_of_site_keys import founded, joined
from tests.unit.virtual_time import until

pytestmark = pytest.mark.process

DATA = os.urandom(11 * CHUNK_BYTES + 1000)


class Ends:
    """A hub that has the blob, and a shop that fetches it."""

    async def prepare(self, folder):
        self.hub = founded(folder / "hub")
        self.shop = joined(self.hub, folder / "shop")
        self.store, self.copy = BlobStore(folder / "blobs"), folder / "copy"
        self.digest = await self.store.put_bytes(DATA)
        self.manifest = self.store.manifest(self.digest)
        self.blob = StreamedBlob(str(folder / "blobs"), self.digest, len(DATA), CHUNK_BYTES)
        self.process, self.turn_bytes, self.turns = TransferProcess(), 0, 0

    @contextlib.asynccontextmanager
    async def stream(self, sent=None, expected_receiver=None):
        near, far = socket.socketpair()
        with self.process.place(), self.copy.open("wb") as copy:
            await self.process.wait_until_ready()
            start = StartSending(str(self.hub.directory), expected_receiver or self.shop.site, sent or self.blob)
            self.sending = self.process.start_stream(start, far)
            start = StartReceiving(str(self.shop.directory), self.hub.site, self.blob, offer=b"")
            self.receiving = self.process.start_stream(start, near, (copy.fileno(),))
            self.granting = asyncio.create_task(self._grant())
            try:
                yield
            finally:
                await self.receiving.close()
                await self.granting

    async def _grant(self):
        """Return why the sender has ended."""
        try:
            while asked := await self.sending.receive():
                self.turns += 1
                self.sending.post(TurnGranted(min(asked.bytes, self.turn_bytes)))
        except Unreachable as error:
            await self.sending.close()
            return str(error)

    async def fetch(self, first, count):
        """Return a letter for each chunk: stored, missing or wrong."""
        self.receiving.post(FetchRun(first, b"".join(self.manifest.chunks[first : first + count])))
        found = ""
        while len(found) < count:
            news = await self.receiving.receive()
            found += "s" * news.stored + "m" * news.missing + "w" * news.wrong
        return found


@pytest.fixture
async def ends(tmp_path):
    await (made := Ends()).prepare(tmp_path)
    yield made
    await made.process.close()


def running():
    return [child for child in psutil.Process().children() if child.status() != "zombie" and MODULE in child.cmdline()]


@pytest.mark.parametrize(("turn_bytes", "turns_min"), [(0, 1), (10_000, len(DATA) // 10_000)])
async def test_runs_are_written_at_their_places(ends, turn_bytes, turns_min):
    ends.turn_bytes = turn_bytes
    async with ends.stream():
        assert await ends.fetch(7, 5) + await ends.fetch(0, 7) == 12 * "s"
    assert ends.copy.read_bytes() == DATA
    assert ends.turns >= turns_min


async def test_a_damaged_or_cut_chunk_is_not_written_and_a_removed_blob_is_missing(ends):
    with ends.store.path(ends.digest).open("r+b") as file:
        file.seek(CHUNK_BYTES + 5)
        file.write(b"damage")
        file.truncate(3 * CHUNK_BYTES + 5)
    async with ends.stream():
        assert await ends.fetch(0, 4) == "swsw"
        await ends.store.remove(ends.digest)
        assert await ends.fetch(4, 2) == "mm"
    assert ends.copy.read_bytes() == DATA[:CHUNK_BYTES] + bytes(CHUNK_BYTES) + DATA[2 * CHUNK_BYTES : 3 * CHUNK_BYTES]


async def test_a_site_sends_what_it_has_while_it_still_fetches(ends, tmp_path):
    partial = PartialFile(BlobFiles(tmp_path / "partial", 0), ends.digest)
    partial.open(ends.store.read_manifest(ends.digest), ends.manifest)

    def store(indices):
        for index in indices:
            assert partial.write(ends.manifest, index, ends.store.read_chunk(ends.digest, index))

    store([7, 9])
    async with ends.stream(replace(ends.blob, store=str(tmp_path / "partial"))):
        assert await ends.fetch(6, 5) == "msmsm"
        store(range(12))
        partial.publish()
        assert await ends.fetch(0, 12) == 12 * "s"
    partial.close()


async def test_only_the_site_that_the_gateway_has_checked_gets_chunks(ends):
    async with ends.stream(expected_receiver=ends.hub.site):
        with pytest.raises(Unreachable):
            await ends.fetch(0, 1)
        assert "another site" in await ends.granting
    assert ends.copy.read_bytes() == b""


async def test_a_run_beyond_the_blob_ends_the_stream(ends):
    async with ends.stream(replace(ends.blob, bytes=CHUNK_BYTES)):
        with pytest.raises(Unreachable):
            await ends.fetch(0, 2)
        assert "a run of 2 chunks from 0" in await ends.granting


async def test_the_process_ends_when_idle_and_starts_again(ends, monkeypatch):
    monkeypatch.setattr(transfer_process, "IDLE_S", 0.05)
    assert not running()
    for _ in range(2):
        async with ends.stream():
            await asyncio.sleep(0.1)
            assert await ends.fetch(0, 1) == "s"
        await until(lambda: not running())


async def test_streams_are_bounded(ends, monkeypatch):
    monkeypatch.setattr(transfer_process, "STREAMS_MAX", 1)
    with ends.process.place(), pytest.raises(Busy, match="the limit is 1"), ends.process.place():
        pass


@pytest.mark.parametrize(
    ("owner", "name", "why"), [(transfer_process, "MODULE", "ended at once"), (agent, "__version__", "restart the")]
)
async def test_a_failed_start_is_logged_and_not_repeated_at_once(ends, monkeypatch, caplog, owner, name, why):
    monkeypatch.setattr(owner, name, "another")
    with ends.process.place(), pytest.raises(Busy):
        await ends.process.wait_until_ready()
    assert why in caplog.text
    assert "chunk by chunk" in caplog.text
    with pytest.raises(Busy), ends.process.place():
        pass
