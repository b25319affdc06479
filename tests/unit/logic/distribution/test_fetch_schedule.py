"""The choice of a source for each chunk: rarest chunks first, load spread over the sources, never a liar again."""

from random import Random

import pytest

from agent.foundation.state_machine_interface import Woke
from agent.logic.distribution.fetch_schedule import (
    COPIES_MAX,
    FAILURES_MAX,
    SHARED_CHUNKS_MIN,
    SOURCES_MAX,
    STARVED_S,
    AvailabilityFailed,
    AvailabilityReceived,
    ChunksArrived,
    ChunksFailed,
    Complete,
    Drop,
    Fetch,
    FetchEffect,
    FetchEvent,
    FetchFailed,
    RequestAvailability,
    RequestChunks,
    SourceAdded,
)


def make(chunks: int, *, held: tuple[int, ...] = (), seed: int = 1, width: int = 4) -> Fetch:
    return Fetch(chunks=chunks, held=held, rng=Random(seed), now=0.0, in_flight_max=width)


def requests(effects: list[FetchEffect]) -> list[tuple[str, int]]:
    return [(e.source, e.first) for e in effects if isinstance(e, RequestChunks)]


def looks(effects: list[FetchEffect]) -> list[str]:
    return [e.source for e in effects if isinstance(e, RequestAvailability)]


def woken(fetch: Fetch) -> tuple[float, list[FetchEffect]]:
    """When it does something by itself next, and what."""
    while True:
        now = fetch.wake_at()
        if effects := fetch.step(Woke(), now):
            return now, effects


def mask(*chunks: int) -> int:
    return sum(1 << chunk for chunk in chunks)


def test_a_source_is_looked_at_and_asked_for_one_chunk_at_once() -> None:
    fetch = make(20)
    effects = fetch.step(SourceAdded("a"), 0.0)
    assert looks(effects) == ["a"]
    assert len(requests(effects)) == 1
    assert fetch.step(SourceAdded("a"), 0.0) == []


def test_what_is_held_is_not_asked_for() -> None:
    fetch = make(4, held=(0, 2))
    first = requests(fetch.step(SourceAdded("a"), 0.0))
    more = requests(fetch.step(ChunksArrived(*first[0], 1), 0.1))
    assert sorted(index for _, index in first + more) == [1, 3]
    assert fetch.step(ChunksArrived(*more[0], 1), 0.2) == [Complete()]
    assert fetch.is_over
    assert fetch.step(Woke(), 99.0) == []


def test_nothing_missing_is_complete_at_once() -> None:
    assert make(0).step(Woke(), 0.0) == [Complete()]
    assert make(2, held=(0, 1)).step(SourceAdded("a"), 0.0) == [Complete()]


def test_a_source_that_sends_is_asked_for_more_at_a_time_up_to_a_bound() -> None:
    fetch = make(40)
    under_way = requests(fetch.step(SourceAdded("a"), 0.0))
    most = 0
    for _ in range(10):
        under_way += requests(fetch.step(ChunksArrived(*under_way.pop(0), 1), 0.1))
        most = max(most, len(under_way))
        assert len(set(under_way)) == len(under_way)
    assert most == 4
    under_way += requests(fetch.step(ChunksFailed(*under_way.pop(0), 1, "failed"), 0.2))
    assert len(under_way) == 3, "it rests, and begins with one"


def test_sources_share_the_work_without_asking_twice() -> None:
    fetch = make(20)
    asked = [index for n in range(8) for _, index in requests(fetch.step(SourceAdded(f"s{n}"), 0.0))]
    assert len(set(asked)) == 8


def test_sites_begin_with_different_chunks() -> None:
    firsts = [requests(make(1000, seed=seed).step(SourceAdded("a"), 0.0))[0] for seed in range(20)]
    assert len(set(firsts)) > 15


def test_the_chunk_that_the_fewest_have_comes_first() -> None:
    fetch = make(6, width=1)
    busy = dict(request for name in "abc" for request in requests(fetch.step(SourceAdded(name), 2.0)))
    u, v, w = (index for index in range(6) if index not in busy.values())
    for name, chunks in (("c", mask(u)), ("b", mask(u, v)), ("a", mask(u, v, w))):
        assert requests(fetch.step(AvailabilityReceived(name, chunks), 2.0)) == []
    assert requests(fetch.step(ChunksArrived("a", busy["a"], 1), 2.1)) == [("a", w)]
    assert requests(fetch.step(ChunksArrived("a", w, 1), 2.2)) == [("a", v)]
    assert requests(fetch.step(ChunksArrived("a", v, 1), 2.3)) == [("a", u)]


def test_a_wrong_chunk_bans_its_source_drops_what_is_under_way_and_another_brings_it() -> None:
    fetch = make(8, width=2)
    first = requests(fetch.step(SourceAdded("liar"), 0.0))
    lies = requests(fetch.step(ChunksArrived(*first[0], 1), 0.0))
    assert len(lies) == 2
    asked = requests(fetch.step(SourceAdded("honest"), 0.0))
    effects = fetch.step(ChunksFailed(*lies[0], 1, "bad"), 0.1)
    assert effects[0] == Drop("liar")
    asked += requests(effects)
    for source, index in asked:  # grows meanwhile
        assert source == "honest"
        asked += requests(fetch.step(ChunksArrived(source, index, 1), 0.2))
    assert fetch.is_over
    assert {lies[0][1], lies[1][1]} <= {index for _, index in asked}


def test_only_liars_fail_at_once_with_the_reason() -> None:
    fetch = make(2)
    ((_, index),) = requests(fetch.step(SourceAdded("liar"), 0.0))
    failed = fetch.step(ChunksFailed("liar", index, 1, "bad"), 0.1)[-1]
    assert isinstance(failed, FetchFailed)
    assert f"liar: sent a wrong chunk {index}" in failed.reason


def test_a_silent_source_is_asked_later_and_then_given_up() -> None:
    fetch = make(1, width=1)
    now = 0.0
    effects = fetch.step(SourceAdded("a"), now)
    for _ in range(FAILURES_MAX - 1):
        assert requests(effects) == [("a", 0)]
        assert fetch.step(ChunksFailed("a", 0, 1, "failed", "no answer"), now) == []
        assert fetch.wake_at() > now
        now, effects = woken(fetch)
    failed = fetch.step(ChunksFailed("a", 0, 1, "failed", "no answer"), now)[-1]
    assert isinstance(failed, FetchFailed)
    assert "no answer" in failed.reason


def test_a_source_that_does_not_tell_what_it_has_is_given_up_the_same() -> None:
    fetch, now = make(1), 0.0
    ((_, index),) = requests(fetch.step(SourceAdded("a"), now))
    fetch.step(ChunksFailed("a", index, 1, "missing"), now)
    for _ in range(FAILURES_MAX - 1):
        assert fetch.step(AvailabilityFailed("a", "no answer"), now) == []
        now, effects = woken(fetch)
        assert looks(effects) == ["a"]
    assert isinstance(fetch.step(AvailabilityFailed("a", "no answer"), now)[-1], FetchFailed)


def test_a_source_that_is_fetching_too_is_looked_at_again_and_asked_for_what_it_has() -> None:
    fetch = make(4)
    ((_, index),) = requests(fetch.step(SourceAdded("partial"), 0.0))
    assert fetch.step(ChunksFailed("partial", index, 1, "missing"), 0.1) == [], "not at random again"
    assert fetch.step(AvailabilityReceived("partial", 0), 0.1) == []
    now = fetch.wake_at()
    assert 0.1 < now < 1.0
    assert fetch.step(Woke(), now) == [RequestAvailability("partial")]
    assert requests(fetch.step(AvailabilityReceived("partial", mask(2)), now)) == [("partial", 2)]
    assert requests(fetch.step(ChunksFailed("partial", 2, 1, "missing"), now)) == []


def test_one_that_has_nothing_is_looked_at_ever_less() -> None:
    looked_s: list[float] = []
    fetch, now = make(100), 0.0
    ((_, index),) = requests(fetch.step(SourceAdded("a"), now))
    fetch.step(ChunksFailed("a", index, 1, "missing"), now)
    while now < 29.0:
        if looks(fetch.step(Woke(), now)) or not looked_s:
            looked_s.append(now)
            fetch.step(AvailabilityReceived("a", 0), now)
        now = fetch.wake_at()
    assert 5 < len(looked_s) < 15
    assert looked_s[-1] - looked_s[-2] > 10 * (looked_s[1] - looked_s[0])


def test_an_idle_source_helps_with_the_last_chunk() -> None:
    fetch = make(1)
    assert requests(fetch.step(SourceAdded("slow"), 0.0)) == [("slow", 0)]
    assert requests(fetch.step(SourceAdded("fast"), 1.1)) == [("fast", 0)]
    assert requests(fetch.step(SourceAdded("third"), 2.2)) == []
    assert COPIES_MAX == 2
    assert fetch.step(ChunksArrived("fast", 0, 1), 2.3) == [Complete()]


def test_each_of_several_readers_asks_whoever_has_all_for_its_part() -> None:
    chunks = 2 * SHARED_CHUNKS_MIN
    asked = []
    for place in range(2):
        fetch = make(chunks)
        first = requests(fetch.step(SourceAdded("origin"), 0.0))
        fetch.step(AvailabilityReceived("origin", (1 << chunks) - 1, readers=2, place=place), 0.0)
        got = []
        under_way = requests(fetch.step(ChunksArrived(*first[0], 1), 0.0))
        while under_way:
            got.append(under_way.pop(0))
            under_way += requests(fetch.step(ChunksArrived(*got[-1], 1), 0.0))
        asked.append({index for _, index in got} | {first[0][1]} & set(range(place, chunks, 2)))
        assert requests(fetch.step(Woke(), STARVED_S - 0.1)) == []
        assert requests(fetch.step(Woke(), STARVED_S)), "the others give nothing"
    assert asked == [set(range(0, chunks, 2)), set(range(1, chunks, 2))]


def test_a_small_blob_is_simply_asked_of_whoever_has_it() -> None:
    chunks = SHARED_CHUNKS_MIN - 1
    fetch = make(chunks)
    under_way = requests(fetch.step(SourceAdded("origin"), 0.0))
    fetch.step(AvailabilityReceived("origin", (1 << chunks) - 1, readers=9, place=3), 0.0)
    while under_way:
        under_way += requests(fetch.step(ChunksArrived(*under_way.pop(0), 1), 0.0))
    assert fetch.is_over


def test_no_progress_ends_the_fetch() -> None:
    fetch = make(3)
    assert fetch.step(Woke(), 29.0) == []
    assert fetch.wake_at() == 30.0
    assert isinstance(fetch.step(Woke(), 30.0)[0], FetchFailed)
    fetch = make(3)
    first = requests(fetch.step(SourceAdded("a"), 0.0))
    fetch.step(ChunksArrived(*first[0], 1), 25.0)
    assert not any(isinstance(e, FetchFailed) for e in fetch.step(Woke(), 54.0))
    assert isinstance(fetch.step(Woke(), 55.0)[0], FetchFailed)


def test_the_number_of_sources_is_bounded() -> None:
    fetch = make(10_000)
    asked = [requests(fetch.step(SourceAdded(f"s{n}"), 0.0)) for n in range(SOURCES_MAX + 5)]
    assert sum(bool(requests_made) for requests_made in asked) == SOURCES_MAX


def test_reports_about_nothing_asked_are_harmless() -> None:
    fetch = make(2)
    assert fetch.step(ChunksFailed("nobody", 7, 1, "bad"), 0.0) == []
    assert fetch.step(AvailabilityReceived("nobody", 3), 0.0) == []
    assert fetch.step(AvailabilityFailed("nobody", "gone"), 0.0) == []
    fetch.step(SourceAdded("a"), 0.0)
    fetch.step(AvailabilityReceived("a", 1 << 70_000), 0.0)
    fetch.step(ChunksArrived("nobody", 1, 1), 0.0)
    fetch.step(ChunksArrived("nobody", 77, 1), 0.0)
    assert fetch.missing == 1


class Mixed:
    """Sources that lie, stay silent or hold a part, and one that has everything."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.chunks = self.rng.randrange(1, 60)
        self.kinds = {"honest": "honest", **{f"s{n}": self.rng.choice(["liar", "silent", "part"]) for n in range(4)}}
        self.arrived: set[int] = set()

    def answer(self, asked: RequestChunks | RequestAvailability) -> FetchEvent:
        kind, source = self.kinds[asked.source], asked.source
        if isinstance(asked, RequestAvailability):
            tells = sum(1 << n for n in range(1, self.chunks, 2))
            crowd = self.rng.choice([(1, 0), (3, 2), (20, 7)])
            if kind == "silent":
                return AvailabilityFailed(source, "no answer")
            return AvailabilityReceived(source, tells if kind == "part" else (1 << self.chunks) - 1, *crowd)
        if kind == "honest" or (kind == "part" and asked.first % 2):
            self.arrived.add(asked.first)
            return ChunksArrived(source, asked.first, 1)
        if kind == "part":
            return ChunksFailed(source, asked.first, 1, "missing")
        return ChunksFailed(source, asked.first, 1, "bad" if kind == "liar" else "failed")


@pytest.mark.parametrize("seed", range(60))
def test_it_ends_complete_whatever_one_honest_source_is_mixed_with(seed: int) -> None:
    world = Mixed(seed)
    fetch = make(world.chunks, seed=seed, width=3)
    now, outcome = 0.0, None
    pending: list[tuple[float, str, RequestChunks | RequestAvailability]] = []
    effects: list[FetchEffect] = []
    for name in world.rng.sample(sorted(world.kinds), len(world.kinds)):
        effects += fetch.step(SourceAdded(name), now)
    for _ in range(5000):
        for effect in effects:
            if isinstance(effect, RequestChunks | RequestAvailability):
                pending.append((now + world.rng.uniform(0.01, 0.3), effect.source, effect))
            elif isinstance(effect, Drop):
                pending = [entry for entry in pending if entry[1] != effect.source]
            else:
                outcome = effect
        if outcome is not None:
            break
        assert len(pending) <= 4 * len(world.kinds)
        assert fetch.wake_at() > now, "it would spin"
        pending.sort(key=lambda entry: entry[0])
        if pending and pending[0][0] <= fetch.wake_at():
            now, _, asked = pending.pop(0)
            effects = fetch.step(world.answer(asked), now)
        else:
            now = max(now, fetch.wake_at())
            effects = fetch.step(Woke(), now)
    assert outcome == Complete()
    assert world.arrived == set(range(world.chunks))


def test_a_small_blob_costs_connections_to_further_sources_only_if_it_is_slow() -> None:
    fetch = make(3)
    effects = [effect for name in "abcdefgh" for effect in fetch.step(SourceAdded(name), 0.0)]
    assert {effect.source for effect in effects} == {"a"}
    at, effects = woken(fetch)
    assert (at, looks(effects)) == (1.0, ["b"])


def test_a_metered_source_sends_only_the_chunks_that_no_other_has():
    fetch = make(3)
    fetch.step(SourceAdded("wired"), 0.0)
    assert fetch.step(SourceAdded("mobile", is_metered=True), 0.0) == []
    assert fetch.step(Woke(), 2.0) == []
    asked = requests(fetch.step(AvailabilityReceived("wired", mask(0, 1)), 3.0))
    assert asked == [("mobile", 2)]
    assert requests(fetch.step(ChunksArrived("mobile", 2, 1), 3.1)) == []


def test_a_metered_source_takes_over_from_one_that_hangs():
    fetch = make(3)
    fetch.step(SourceAdded("wired"), 0.0)
    fetch.step(SourceAdded("mobile", is_metered=True), 0.0)
    now, effects = woken(fetch)
    assert now >= 20
    assert [source for source, _ in requests(effects)] == ["mobile"]
