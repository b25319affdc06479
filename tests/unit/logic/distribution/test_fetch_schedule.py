"""The choice of a source for each chunk: rarest chunks first, load spread over the sources, never a liar again."""

from random import Random

import pytest

from agent.foundation.state_machine_interface import Woke
from agent.logic.distribution.fetch_events import (
    AvailabilityFailed,
    AvailabilityReceived,
    BytesArrived,
    ChunksArrived,
    ChunksFailed,
    Complete,
    Drop,
    FetchEffect,
    FetchEvent,
    FetchFailed,
    FetchNotice,
    NeedSources,
    RequestAvailability,
    RequestChunks,
    SourceAdded,
)
from agent.logic.distribution.fetch_schedule import (
    BEHIND_ASKS_MAX,
    BLIND_SOURCES_MAX,
    DRY_S,
    FAILURES_MAX,
    SHARED_CHUNKS_MIN,
    SOURCES_MAX,
    Fetch,
)
from agent.logic.distribution.missing_chunks import ones
from agent.logic.distribution.piece_choice import PATIENCE_S


def make(chunks: int, *, held: tuple[int, ...] = (), seed: int = 1) -> Fetch:
    return Fetch(chunks=chunks, held=held, rng=Random(seed), now=0.0)


def requests(effects: list[FetchEffect]) -> list[tuple[str, int]]:
    return [(e.source, e.first) for e in effects if isinstance(e, RequestChunks)]


def looks(effects: list[FetchEffect]) -> list[str]:
    return [e.source for e in effects if isinstance(e, RequestAvailability)]


def woken(fetch: Fetch) -> tuple[float, list[FetchEffect]]:
    """When it does something by itself next, and what."""
    while True:
        now = fetch.wake_at()
        if effects := [effect for effect in fetch.step(Woke(), now) if not isinstance(effect, NeedSources)]:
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
    assert len(asked) == BLIND_SOURCES_MAX
    for n in range(8):
        asked += [index for _, index in requests(fetch.step(AvailabilityReceived(f"s{n}", ones(20)), 0.1))]
    assert len(set(asked)) == 8


def test_sites_begin_with_different_chunks() -> None:
    firsts = [requests(make(1000, seed=seed).step(SourceAdded("a"), 0.0))[0] for seed in range(20)]
    assert len(set(firsts)) > 15


def test_the_chunk_that_the_fewest_have_comes_first() -> None:
    fetch = make(6)
    busy = dict(request for name in "abc" for request in requests(fetch.step(SourceAdded(name), 2.0)))
    u, v, w = (index for index in range(6) if index not in busy.values())
    for name, chunks in (("c", mask(u)), ("b", mask(u, v)), ("a", mask(u, v, w))):
        assert requests(fetch.step(AvailabilityReceived(name, chunks), 2.0)) == []
    assert requests(fetch.step(ChunksArrived("a", busy["a"], 1), 2.1)) == [("a", w), ("a", v), ("a", u)]


def test_a_wrong_chunk_bans_its_source_drops_what_is_under_way_and_another_brings_it() -> None:
    fetch = make(8)
    first = requests(fetch.step(SourceAdded("liar"), 0.0))
    lies = requests(fetch.step(ChunksArrived(*first[0], 1), 0.0))
    assert len(lies) > 1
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
    fetch = make(1)
    now = 0.0
    effects = fetch.step(SourceAdded("a"), now)
    for _ in range(FAILURES_MAX - 1):
        assert requests(effects) == [("a", 0)]
        assert not requests(fetch.step(ChunksFailed("a", 0, 1, "failed", "no answer"), now))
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
        assert not looks(fetch.step(AvailabilityFailed("a", "no answer"), now))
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
    assert 5 < len(looked_s) < 30
    assert looked_s[-1] - looked_s[-2] > 10 * (looked_s[1] - looked_s[0])


def test_an_idle_source_helps_with_the_last_chunk() -> None:
    fetch = make(1)
    assert requests(fetch.step(SourceAdded("slow"), 0.0)) == [("slow", 0)]
    assert requests(fetch.step(SourceAdded("fast"), 1.1)) == [("fast", 0)]
    assert requests(fetch.step(SourceAdded("third"), 2.2)) == [("third", 0)]
    assert requests(fetch.step(SourceAdded("fourth"), 3.3)) == []
    assert fetch.step(ChunksArrived("fast", 0, 1), 3.4) == [Complete()]


def drain(fetch: Fetch, effects: list[FetchEffect], now: float) -> list[tuple[str, int]]:
    """Answer all requests at once, and those that follow; return them."""
    asked = requests(effects)
    for source, index in asked:  # grows meanwhile
        asked += requests(fetch.step(ChunksArrived(source, index, 1), now))
    return asked


@pytest.mark.parametrize(("place", "part"), [(0, range(20)), (1, range(20, 40))])
def test_each_reader_of_a_seed_takes_its_part_and_then_what_the_others_leave(place, part):
    fetch = make(40)
    for name in ("origin", "peer"):
        ((_, index),) = requests(fetch.step(SourceAdded(name), 0.0))
        fetch.step(ChunksFailed(name, index, 1, "missing"), 0.0)
    fetch.step(AvailabilityReceived("peer", 0), 0.0)
    effects = fetch.step(AvailabilityReceived("origin", ones(40), readers=2, place=place), 0.0)
    assert sorted(index for _, index in drain(fetch, effects, 0.0)) == list(part)
    assert fetch.waits_for == "other sites"
    assert not requests(fetch.step(Woke(), PATIENCE_S))
    drain(fetch, fetch.step(Woke(), DRY_S - 0.1), DRY_S - 0.1)
    assert fetch.is_over


def test_peers_that_get_nothing_are_waited_for_only_in_the_first_second():
    fetch = make(40)
    ((_, index),) = requests(fetch.step(SourceAdded("peer"), 0.0))
    fetch.step(ChunksFailed("peer", index, 1, "missing"), 0.0)
    fetch.step(AvailabilityReceived("peer", 0), 0.0)
    effects = fetch.step(SourceAdded("origin"), 0.0)
    drain(fetch, effects + fetch.step(AvailabilityReceived("origin", ones(40), readers=4, place=1), 1.0), 1.0)
    assert fetch.is_over


def test_a_reader_without_peers_waits_for_nobody():
    fetch = make(40)
    effects = fetch.step(SourceAdded("origin"), 0.0)
    drain(fetch, effects + fetch.step(AvailabilityReceived("origin", ones(40), readers=9, place=3), 0.0), 0.0)
    assert fetch.is_over


def test_a_far_source_is_asked_for_this_sites_part_of_what_is_not_near():
    fetch = make(40)
    ((_, index),) = requests(fetch.step(SourceAdded("partner", role="earlier partner"), 0.0))
    fetch.step(ChunksFailed("partner", index, 1, "missing"), 0.0)
    assert not requests(fetch.step(SourceAdded("abroad", role="far"), 0.0))
    from_partner = requests(fetch.step(AvailabilityReceived("partner", mask(20, 21)), 0.0))
    asked = drain(fetch, fetch.step(AvailabilityReceived("abroad", ones(40)), 0.0), 0.0)
    assert len(from_partner) == 1
    assert sorted(index for _, index in asked) == list(range(22, 40))


def test_a_near_seed_that_answers_and_sends_nothing_does_not_keep_a_far_one_away():
    fetch = make(40)
    fetch.step(SourceAdded("near"), 0.0)
    fetch.step(SourceAdded("abroad", role="far"), 0.0)
    fetch.step(AvailabilityReceived("near", ones(40)), 0.1)
    assert not requests(fetch.step(AvailabilityReceived("abroad", ones(40)), 0.1))
    assert {source for source, _ in requests(fetch.step(Woke(), DRY_S))} == {"abroad"}


def test_a_fetch_goes_on_while_bytes_flow_and_asks_for_sources_when_they_stop():
    fetch = make(3)
    fetch.step(SourceAdded("a"), 0.0)
    for second in range(1, 200):
        assert fetch.step(BytesArrived("a"), second) == []
    assert fetch.waits_for is None
    assert fetch.step(Woke(), 199 + DRY_S) == [NeedSources(1)]
    assert fetch.step(Woke(), fetch.wake_at()) == [NeedSources(2)]
    assert fetch.waits_for == "sources fail"


def test_a_fetch_that_lags_behind_a_peer_asks_for_a_few_more_sources():
    fetch = make(100)
    fetch.step(SourceAdded("ahead"), 0.0)
    effects = []
    for second in range(1, 100):
        effects += fetch.step(BytesArrived("ahead"), second)
        effects += fetch.step(AvailabilityReceived("ahead", ones(second)), second)
        assert NeedSources(0) not in effects or second > 20
    assert effects.count(NeedSources(0)) == BEHIND_ASKS_MAX


def test_it_tells_why_it_waits():
    fetch = make(1)
    assert fetch.waits_for == "no source"
    fetch.step(SourceAdded("a"), 0.0)
    fetch.step(ChunksFailed("a", 0, 1, "missing"), 0.0)
    fetch.step(AvailabilityReceived("a", 0), 0.0)
    assert fetch.waits_for == "sources lack the rest"
    fetch.step(AvailabilityFailed("a", "no answer"), 0.2)
    assert fetch.waits_for == "sources fail"
    fetch = make(1)
    fetch.step(SourceAdded("wired"), 0.0)
    fetch.step(SourceAdded("mobile", is_metered=True), 0.0)
    fetch.step(ChunksFailed("wired", 0, 1, "failed"), 0.1)
    assert fetch.waits_for == "sources fail", "the metered one has never answered"
    fetch = make(40)
    ((_, index),) = requests(fetch.step(SourceAdded("mobile", is_metered=True), 0.0))
    fetch.step(SourceAdded("unheard", role="far"), 0.0)
    fetch.step(AvailabilityReceived("mobile", ones(40)), 0.1)
    fetch.step(ChunksArrived("mobile", index, 1), 0.2)
    assert fetch.waits_for == "metered"


@pytest.mark.parametrize("is_metered", [False, True])
def test_it_blames_the_failing_source_that_has_the_rest_and_not_the_others(is_metered):
    fetch = make(40)
    ((_, index),) = requests(fetch.step(SourceAdded("origin"), 0.0))
    fetch.step(SourceAdded("other", is_metered=is_metered, role="far"), 0.0)
    if not is_metered:
        fetch.step(AvailabilityReceived("other", 0), 0.0)
    fetch.step(AvailabilityReceived("origin", ones(40)), 0.0)
    fetch.step(ChunksFailed("origin", index, 1, "failed"), 1.0)
    assert fetch.waits_for == "sources fail"


def test_a_broken_stream_is_one_failure_however_many_runs_it_owed():
    fetch = make(1000)
    runs = requests(fetch.step(SourceAdded("a", streams=True), 0.0))
    while len(runs) <= FAILURES_MAX:
        runs += requests(fetch.step(ChunksArrived(*runs.pop(0), 1), 0.01))
    assert [effect for run in runs for effect in fetch.step(ChunksFailed(*run, 1, "failed"), 0.02)] == []
    assert requests(woken(fetch)[1])


def test_a_silent_source_that_is_added_again_gets_another_chance_and_a_liar_none():
    fetch = make(100)
    ((_, index),) = requests(fetch.step(SourceAdded("liar"), 0.0))
    for name in ("silent", "other"):
        fetch.step(SourceAdded(name), 0.0)
    fetch.step(ChunksFailed("liar", index, 1, "bad"), 0.0)
    effects = [effect for _ in range(FAILURES_MAX) for effect in fetch.step(AvailabilityFailed("silent", "no"), 0.0)]
    assert effects == [NeedSources(0), Drop("silent")]
    assert looks(fetch.step(SourceAdded("silent"), 0.1)) == ["silent"]
    assert fetch.step(SourceAdded("liar"), 0.1) == [Drop("liar")]


def test_two_sources_that_each_lack_a_chunk_of_the_same_piece_complete_a_huge_blob():
    chunks = 100_000
    fetch = make(chunks, held=tuple(index for index in range(chunks) if index not in (64, 65)))
    effects = []
    for name in "ab":
        effects += fetch.step(SourceAdded(name), 0.0)
    for name, index in requests(effects):
        fetch.step(ChunksFailed(name, index, 1, "missing"), 0.0)
    effects = fetch.step(AvailabilityReceived("a", ones(chunks) ^ mask(64)), 0.0)
    effects += fetch.step(AvailabilityReceived("b", ones(chunks) ^ mask(65)), 0.0)
    assert drain(fetch, effects, 0.1) == [("a", 65), ("b", 64)]
    assert fetch.is_over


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
    assert fetch.step(Woke(), 29.0) == [NeedSources(1)]
    assert fetch.wake_at() == 30.0
    assert isinstance(fetch.step(Woke(), 30.0)[0], FetchFailed)
    fetch = make(3)
    first = requests(fetch.step(SourceAdded("a"), 0.0))
    fetch.step(ChunksArrived(*first[0], 1), 25.0)
    assert not any(isinstance(e, FetchFailed) for e in fetch.step(Woke(), 54.0))
    assert isinstance(fetch.step(Woke(), 55.0)[0], FetchFailed)


def test_the_number_of_sources_is_bounded() -> None:
    fetch = make(10_000)
    asked = [looks(fetch.step(SourceAdded(f"s{n}"), 0.0)) for n in range(SOURCES_MAX + 5)]
    assert sum(bool(requests_made) for requests_made in asked) == SOURCES_MAX
    assert fetch.step(SourceAdded("new"), 0.0) == [Drop("new")]
    fetch.step(AvailabilityReceived("s9", 0), 0.1)
    assert fetch.step(SourceAdded("new"), 0.1) == [Drop("s9"), RequestAvailability("new")]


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
    fetch = make(world.chunks, seed=seed)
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
            elif not isinstance(effect, FetchNotice):
                outcome = effect
        if outcome is not None:
            break
        assert len(pending) <= 5 * len(world.kinds)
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
