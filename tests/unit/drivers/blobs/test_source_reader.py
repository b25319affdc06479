"""How one source's chunks are divided between streams and single requests, when either fails."""

import asyncio
import contextlib
from collections import defaultdict
from types import SimpleNamespace

import pytest

from agent.drivers.blobs.source_reader import SILENCE_S, STREAMS_MAX, Destination, SourceReader
from agent.drivers.system.link_timeouts import note_bytes
from agent.foundation.errors import Busy, NotFound, StoreFault, Unreachable
from agent.foundation.ids import ID_BYTES
from agent.logic.distribution.manifest import build
from agent.wire.internal.transfers import Received
from tests.unit.virtual_time import until

CHUNKS = [bytes([n]) * 1024 for n in range(8)]
MANIFEST = build(CHUNKS, 1024)


class Stream:
    def __init__(self, offer):
        self.is_coded, self.runs, self.news, self.is_closed = bool(offer), [], asyncio.Queue(), False

    def post(self, run):
        self.runs.append((run.first, len(run.hashes) // ID_BYTES))

    async def receive(self):
        if isinstance(news := await self.news.get(), Exception):
            raise news
        return news


class Source:
    name, site, streams, round_trip_s = "hub", b"hub", True, 0.001

    def __init__(self):
        self.opened, self.singles, self.refusal, self.single = [], [], None, CHUNKS.__getitem__
        self.slow_s = 0

    manifest = layout = held = NotImplemented

    async def chunk(self, _digest, index):
        self.singles.append(index)
        for _ in range(self.slow_s):
            await asyncio.sleep(1)
            note_bytes(10)
        return self.single(index)

    @contextlib.asynccontextmanager
    async def stream(self, _blob, _file, offer):
        await asyncio.sleep(0)
        if self.refusal:
            raise self.refusal
        self.opened.append(stream := Stream(offer))
        try:
            yield stream
        finally:
            stream.is_closed = True


class Rig:
    def __init__(self):
        self.source, self.events = Source(), []
        self.sink = SimpleNamespace(
            for_streams=lambda _: (None, -1), note_stored=lambda _: None, write=lambda m, *chunk: m.is_chunk(*chunk)
        )
        to = Destination(bytes(32), MANIFEST, self.sink, self.events.append, lambda *_: None, lambda _: b"offer")
        self.reader = SourceReader(self.source, to, may_stream=True)

    def outcomes(self):
        found = defaultdict(list)
        for event in self.events:
            if hasattr(event, "first"):
                found[getattr(event, "kind", "stored")] += range(event.first, event.first + event.count)
        return {kind: sorted(chunks) for kind, chunks in found.items()}

    async def settled(self, count):
        await until(lambda: sum(map(len, self.outcomes().values())) >= count)
        return self.outcomes()

    async def stream(self, count):
        before = len(self.source.opened)
        self.reader.request(0, count)
        await until(lambda: len(self.source.opened) > before)
        return self.source.opened[-1]


@pytest.fixture
async def rig(monkeypatch):
    async def at_once(function, *arguments):
        return function(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", at_once)  # beside a thread, virtual time runs no faster than real time
    yield (made := Rig())
    made.reader.stop()
    await made.reader.wait_stopped()
    assert all(stream.is_closed for stream in made.source.opened)


def lack(_index):
    raise NotFound("not here")


async def test_single_chunks_finish_what_a_broken_stream_has_left_until_the_next_one(rig):
    stream = await rig.stream(8)
    for news in (Received(2048, stored=2, missing=1), Unreachable("killed")):
        stream.news.put_nowait(news)
    assert await rig.settled(8) == {"stored": [0, 1, 3, 4, 5, 6, 7], "missing": [2]}
    assert rig.source.singles == [3, 4, 5, 6, 7]
    await asyncio.sleep(1)
    assert (await rig.stream(2)).runs == [(0, 2)]


@pytest.mark.parametrize(("refusal", "outcome"), [(Busy("full"), "stored"), (Unreachable("no route"), "failed")])
async def test_a_source_that_refuses_a_stream_sends_single_chunks_unless_it_is_gone(rig, refusal, outcome):
    rig.source.refusal = refusal
    rig.reader.request(0, 8)
    assert await rig.settled(8) == {outcome: list(range(8))}


@pytest.mark.parametrize(("single", "outcome"), [(lack, "missing"), (lambda _: bytes(7), "bad")])
async def test_the_sender_is_asked_again_for_a_wrong_chunk_and_only_a_second_one_is_bad(rig, single, outcome):
    rig.source.single = single
    (await rig.stream(2)).news.put_nowait(Received(2048, stored=1, wrong=1))
    assert await rig.settled(2) == {"stored": [0], outcome: [1]}


async def test_a_chunk_that_was_wrong_in_its_stream_only_ends_the_coding_and_a_second_the_streams(rig):
    first = await rig.stream(4)
    first.news.put_nowait(Received(1024, wrong=1))
    assert await rig.settled(1) == {"stored": [0]}
    first.news.put_nowait(Received(1024, stored=1))
    await until(lambda: len(rig.source.opened) == 2)
    assert [(stream.is_coded, stream.runs) for stream in rig.source.opened] == [(True, [(0, 4)]), (False, [(2, 2)])]
    for news in (Received(1024, wrong=1), Received(10)):
        rig.source.opened[1].news.put_nowait(news)
        await asyncio.sleep(1)
    assert await rig.settled(4) == {"stored": [0, 1, 2, 3]}
    assert (rig.source.singles, len(rig.source.opened)) == ([0, 2, 3], 2)


async def test_a_stream_is_given_up_only_when_it_is_silent(rig):
    stream = await rig.stream(2)
    for _ in range(4):
        await asyncio.sleep(SILENCE_S - 1)
        stream.news.put_nowait(Received(10))
    assert not rig.outcomes()
    await asyncio.sleep(SILENCE_S + 2)
    assert await rig.settled(2) == {"failed": [0, 1]}


async def test_a_single_chunk_may_take_minutes_while_its_bytes_flow(rig):
    rig.source.refusal, rig.source.slow_s = Busy("full"), 120
    rig.reader.request(0, 1)
    await asyncio.sleep(121)
    assert await rig.settled(1) == {"stored": [0]}
    assert len(rig.events) > 100, "signs of life"


async def test_an_idle_stream_is_closed_without_a_failure(rig):
    stream = await rig.stream(1)
    stream.news.put_nowait(Received(1024, stored=1))
    await rig.settled(1)
    await asyncio.sleep(SILENCE_S + 2)
    assert stream.is_closed
    assert rig.outcomes() == {"stored": [0]}


@pytest.mark.parametrize(
    ("round_trip_s", "bytes_per_s", "streams"), [(0.001, 10**9, 1), (0.1, 37_500_000, 3), (0.1, 10**9, STREAMS_MAX)]
)
async def test_a_long_and_fast_link_gets_more_streams(rig, round_trip_s, bytes_per_s, streams):
    rig.source.round_trip_s = round_trip_s
    stream = await rig.stream(1)
    for _ in range(12):
        await asyncio.sleep(1)
        stream.news.put_nowait(Received(bytes_per_s))
    assert len(rig.source.opened) == streams


async def test_a_full_disk_ends_the_fetch(rig):
    def refuse(_chunks):
        raise StoreFault("the disk is full")

    rig.sink.note_stored = refuse
    (await rig.stream(1)).news.put_nowait(Received(1024, stored=1))
    await until(lambda: rig.events)
    assert isinstance(rig.events[-1], StoreFault)
