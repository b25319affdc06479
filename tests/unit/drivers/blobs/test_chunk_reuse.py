import asyncio
import os
import threading
from random import Random

import pytest

from agent.drivers.blobs import chunk_reuse
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.blobs.chunk_reuse import ChunkReuse
from agent.drivers.blobs.file_writing import BlobFiles, PartialFile
from agent.foundation.errors import Busy, NotFound
from agent.logic.distribution.base_offer import parse_offer
from agent.logic.distribution.chunk_availability import ChunkAvailability
from agent.logic.distribution.known_bases import Base
from agent.logic.distribution.tensor_layout import parse_layout
from agent.wire.limits import CHUNK_BYTES
from tests.unit.tensor_files import FORMATS, as_gguf, as_safetensors, weights

CHUNKS = [Random(n).randbytes(CHUNK_BYTES) for n in range(6)]
A, B, C, D = (weights(seed, 200_008) for seed in range(4))
"""Three chunks and a little each."""


class Known:
    def __init__(self):
        self.graphs, self.closed, self.related, self.pays = {}, set(), [], False

    def choose(self, _digest, newest):
        blobs = dict.fromkeys((*self.related, *newest))
        return [Base(blob, self.graphs.get(blob), blob in self.related, blob not in self.closed) for blob in blobs]

    def may_hold(self, site, base):
        return site == "near" or base not in self.closed

    def is_metered(self, _site):
        return self.pays


class Source:
    """It has layouts, unless ``streams`` is False as with release 0.5. No blob here is large enough for a stream."""

    name = site = "origin"
    streams, round_trip_s, stream = True, None, NotImplemented

    def __init__(self, store, graphs):
        self.store, self.graphs, self.asked, self.layouts = store, graphs, [], 0

    async def manifest(self, digest):
        return self.store.read_manifest(digest)

    async def layout(self, digest):
        self.layouts += 1
        return self.store.read_layout(digest, self.graphs.get(digest))

    async def held(self, digest):
        return ChunkAvailability(self.store.read_map(digest))

    async def chunk(self, digest, index):
        self.asked.append(index)
        return self.store.read_chunk(digest, index)


class Sites:
    def __init__(self, folder):
        self.folder, self.known = folder / "here", Known()
        self.here, self.origin = BlobStore(self.folder), BlobStore(folder / "origin")
        self.here.known_bases = self.known
        self.source = Source(self.origin, self.known.graphs)

    async def put(self, store, content, graph=None):
        digest = await store.put_bytes(content)
        if graph:
            self.known.graphs[digest] = await store.put_bytes(graph)
        return digest

    async def have(self, content, graph=None):
        return await self.put(self.here, content, graph)

    async def fetch(self, content, graph=None):
        """Return the chunks that have travelled."""
        self.new, self.source.asked = await self.put(self.origin, content, graph), []
        assert (await self.here.fetch(self.new, [self.source])).read_bytes() == content
        return sorted(self.source.asked)


@pytest.fixture
def sites(tmp_path):
    return Sites(tmp_path)


def of_chunks(*numbers):
    return b"".join(CHUNKS[number] for number in numbers)


async def test_equal_chunks_are_found_wherever_they_stand_even_with_an_old_source(sites):
    sites.source.streams = False
    await sites.have(of_chunks(0, 1, 2, 2))
    await sites.have(of_chunks(3))
    assert await sites.fetch(of_chunks(1, 5, 1, 3) + b"x") == [1, 4]
    assert sites.source.layouts == 0


@pytest.mark.parametrize("write", FORMATS)
async def test_tensors_that_have_moved_do_not_travel(sites, write):
    await sites.have(*write({"a": A[:1000], "b": B, "c": C, "d": D}))
    travelled = await sites.fetch(*write({"a": A[:1500], "b": B, "c": C, "d": D}))
    assert travelled in ([0], [0, 9])  # the last has the graph, or a field after it


async def test_tensors_are_found_in_other_shards_formats_and_under_other_names(sites):
    await sites.have(*as_safetensors({"a": A, "b": B}))
    await sites.have(*as_gguf({"blk.0": C, "blk.1": D}))
    assert await sites.fetch(*as_safetensors({"b": B, "c": C, "renamed": A})) == [0]


async def test_a_damaged_base_or_layout_lends_nothing_wrong(sites):
    old = await sites.have(*as_safetensors({"a": A, "b": B}))
    with sites.here.path(old).open("r+b") as file:
        file.seek(CHUNK_BYTES + 5000)
        file.write(b"damage")
    (sites.folder / "layouts").mkdir()
    (sites.folder / "layouts" / old.hex()).write_bytes(b"damage")
    assert await sites.fetch(*as_safetensors({"aa": A, "bbbbbbbbbb": B})) == [0, 1]


async def test_a_blob_with_a_damaged_manifest_is_passed_over(sites):
    old = await sites.have(of_chunks(0, 1))
    (sites.folder / "manifests" / old.hex()).write_bytes(b"damage")
    assert await sites.fetch(of_chunks(0, 1, 2)) == [0, 1, 2]


@pytest.mark.parametrize("answer", [b"nonsense", NotFound("gone"), TimeoutError()])
async def test_without_a_layout_the_blob_comes_whole(sites, answer):
    async def layout(_digest):
        if isinstance(answer, Exception):
            raise answer
        return answer

    sites.source.layout = layout
    await sites.have(*as_safetensors({"a": A, "b": B}))
    assert len(await sites.fetch(*as_safetensors({"aa": A, "bbbbbbbbbb": B}))) == 7


async def test_a_site_without_large_blobs_asks_for_no_layout(sites):
    await sites.have(of_chunks(0))
    await sites.fetch(*as_safetensors({"a": A, "b": B}))
    assert sites.source.layouts == 0


async def test_a_base_that_fewer_sites_may_read_is_only_offered_and_only_to_those(sites):
    old = await sites.have(*as_safetensors({"a": A, "b": B}))
    sites.known.closed.add(old)
    new = await sites.put(sites.origin, *as_safetensors({"aa": A, "bbbbbbbbbb": B}))
    reuse, manifest, held = ChunkReuse(BlobFiles(sites.folder, 0), new, sites.known), sites.origin.manifest(new), set()

    async def layout():
        return parse_layout(sites.origin.read_layout(new, None), manifest.bytes)

    await reuse.store_chunks(manifest, held, manifest.is_chunk, layout)
    assert not held
    assert parse_offer(reuse.offer_for("near")).bases == (old,)
    assert old not in reuse.offer_for("far")
    assert parse_layout((sites.folder / "layouts" / new.hex()).read_bytes(), manifest.bytes) == await layout()


@pytest.mark.parametrize("pays", [False, True])
async def test_a_site_that_pays_for_its_traffic_asks_for_a_coded_stream_even_for_a_small_blob(sites, pays):
    offers, sites.known.pays = [], pays

    def stream(_blob, _file, offer):
        offers.append(parse_offer(offer).is_metered)
        raise Busy("no stream now")

    sites.source.stream = stream
    await sites.fetch(*as_safetensors({"a": A, "b": B}))
    assert offers[:1] == [True] * pays


async def test_no_more_is_looked_at_than_the_bounds_say(sites, monkeypatch):
    older = await sites.have(of_chunks(0))
    await sites.have(of_chunks(1))
    os.utime(sites.here.path(older), (1, 1))
    monkeypatch.setattr(chunk_reuse, "BLOBS_SEARCHED_MAX", 1)
    assert await sites.fetch(of_chunks(0, 1)) == [0]
    await sites.here.remove(sites.new)
    monkeypatch.setattr(chunk_reuse, "BLOBS_SEARCHED_MAX", 9)
    monkeypatch.setattr(chunk_reuse, "HASHES_READ_MAX", 1)
    assert await sites.fetch(of_chunks(0, 1)) == [0]


async def test_a_small_blob_does_not_search_the_manifest_of_a_huge_one(sites):
    await sites.have(of_chunks(0))
    huge = await sites.have(of_chunks(1))
    os.truncate(sites.here.path(huge), 100 << 30)
    assert await sites.fetch(of_chunks(0, 1)) == [1]


async def test_other_versions_are_searched_when_the_time_for_other_blobs_is_over(sites, monkeypatch):
    monkeypatch.setattr(chunk_reuse, "SEARCH_S", -1.0)
    sites.known.related.append(await sites.have(*as_safetensors({"a": A, "x": D})))
    await sites.have(*as_safetensors({"b": B, "x": D}))
    assert await sites.fetch(*as_safetensors({"aa": A, "bbbbbbbbbb": B})) == [0, 3, 4, 5, 6]


async def test_the_search_reads_only_samples_of_other_models(sites, monkeypatch):
    await sites.have(*as_safetensors({"x": C[:150_000], "y": D[:190_000]}))
    lengths, pread = [], os.pread
    monkeypatch.setattr(os, "pread", lambda file, length, at: lengths.append(length) or pread(file, length, at))
    await sites.fetch(*as_safetensors({"a": A, "b": B}))
    assert sum(lengths) - sites.here.size(sites.new) - CHUNK_BYTES < 10_000  # a fetch looks at its first chunk


async def test_copying_counts_as_progress_and_ends_with_the_fetch(sites, monkeypatch):
    await sites.have(of_chunks(0, 1, 2, 3))
    new, written, write = await sites.origin.put_bytes(of_chunks(3, 2, 1, 0)), [], PartialFile.write
    loop, waits, go_on = asyncio.get_running_loop(), asyncio.Event(), threading.Event()

    def slow_write(*arguments):
        written.append(write(*arguments))
        if len(written) == 2:
            loop.call_soon_threadsafe(waits.set)
            go_on.wait(30)
        return written[-1]

    monkeypatch.setattr(PartialFile, "write", slow_write)
    fetch = asyncio.create_task(sites.here.fetch(new, [sites.source]))
    await waits.wait()
    await asyncio.sleep(1.1)
    assert sites.here.progress(new).stored_bytes == CHUNK_BYTES
    fetch.cancel()
    await asyncio.wait([fetch])
    go_on.set()
    await loop.shutdown_default_executor()
    assert len(written) == 2


@pytest.mark.parametrize("is_partial", [False, True])
async def test_reading_what_is_here_ends_with_the_check_or_the_fetch(sites, monkeypatch, is_partial):
    digest, read, pread = await sites.have(of_chunks(0, 1, 2, 3)), [], os.pread
    loop, waits, go_on = asyncio.get_running_loop(), asyncio.Event(), threading.Event()

    def slow_read(*arguments):
        read.append(arguments)
        loop.call_soon_threadsafe(waits.set)
        go_on.wait(30)
        return pread(*arguments)

    if is_partial:
        sites.here.demote(digest)
    monkeypatch.setattr(os, "pread", slow_read)
    task = asyncio.create_task(sites.here.fetch(digest, []) if is_partial else sites.here.check(digest))
    await waits.wait()
    task.cancel()
    await asyncio.wait([task], timeout=0.5)
    go_on.set()
    await asyncio.wait([task])
    await loop.shutdown_default_executor()
    assert len(read) == 1


async def test_layouts_go_with_their_blobs(sites):
    old = await sites.have(*as_safetensors({"a": A, "b": B}))
    await sites.fetch(*as_safetensors({"a": A, "c": C}))
    assert len(list(sites.folder.glob("layouts/*"))) == 2
    await sites.here.remove(old)
    sites.here.path(sites.new).unlink()
    await sites.here.sweep()
    assert not any(sites.folder.glob("layouts/*"))
