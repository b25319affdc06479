from random import Random

import pytest

from agent.foundation.errors import Busy, StoreFault
from agent.logic.datasets.shard_plan import EARLY_FETCHES_MAX, ShardPlan

SHARDS = [bytes([number]) * 32 for number in range(40)]
A, B, C, D, E = SHARDS[:5]


def plan_of(copied=(), spared=()) -> ShardPlan:
    plan = ShardPlan()
    plan.follow(dict.fromkeys(SHARDS, 10), copied, spared)
    return plan


def test_nothing_is_fetched_that_nobody_has_asked_for():
    decision = plan_of(spared=SHARDS).decide(set(), [], 1000, 0.0)
    assert (decision.fetch, decision.evict) == ((), ())


def test_room_goes_to_shards_in_use_and_then_to_the_next_of_each_job():
    plan = plan_of()
    plan.use([E], 30)
    assert plan.decide(set(), [[A, B], [C, D]], 30, 0.0).fetch == (E, A, C)


def test_the_shard_that_was_used_longest_ago_makes_room():
    plan = plan_of()
    for at, shard in enumerate((B, A, C)):
        plan.use([shard], 30)
        plan.release([shard], at)
    decision = plan.decide({A, B, C}, [[D]], 30, 9.0)
    assert (decision.fetch, decision.evict) == ((D,), (B,))


def test_a_full_disk_empties_the_cache_but_not_a_copy_or_what_is_in_use():
    plan = plan_of(copied=[A], spared=[B])
    plan.use([C], 1000)
    assert plan.decide({A, B, C, D}, [], 1000, 0.0, needs_room=True).evict == (D,)


def test_a_round_that_would_fit_alone_has_to_wait_for_the_others():
    plan = plan_of()
    plan.use([A, B], 25)
    with pytest.raises(Busy):
        plan.use([C], 25)
    plan.release([A, B], 0.0)
    plan.use([C], 25)


def test_a_round_that_does_not_fit_is_refused_unless_its_shards_are_a_copy():
    with pytest.raises(StoreFault, match="shard_cache_bytes"):
        plan_of().use([A, B, C], 25)
    plan_of(copied=[A]).use([A, B, C], 25)


def test_a_copy_pauses_while_its_source_is_off_and_passes_a_lost_shard():
    plan, held, now, tries = plan_of(copied=SHARDS), set(), 0.0, 0
    while now < 600:
        for shard in plan.decide(held, [], 10, now).fetch:
            plan.fetched(shard, "no site answers", now)
            tries += 1
        now = plan.next_retry_at(now)
    assert tries < 20 * EARLY_FETCHES_MAX
    for _ in range(200):
        for shard in plan.decide(held, [], 10, now).fetch:
            plan.fetched(shard, "lost" * (shard == A), now)
            held |= {shard} - {A}
        now += 1
    assert held == set(SHARDS[1:])
    assert [*plan.failures] == [A]


@pytest.mark.parametrize("seed", range(5))
def test_the_cache_keeps_its_limit_and_what_is_in_use(seed):
    random, copied = Random(seed), SHARDS[:4]
    plan, held, fetching, in_use = plan_of(copied), set(), [], []
    for now in range(300):
        if not in_use:
            plan.use(in_use := random.sample(SHARDS, 3), 80)
            expected = [random.sample(SHARDS, random.randrange(12))]
        decision = plan.decide(held, expected, 80, now)
        assert {*decision.evict}.isdisjoint([*in_use, *copied])
        held -= {*decision.evict}
        fetching += decision.fetch
        assert len({*held, *fetching} - {*copied}) <= 8
        if fetching:
            plan.fetched(shard := fetching.pop(random.randrange(len(fetching))), why := random.choice(["", "off"]), now)
            held |= set() if why else {shard}
        if held >= {*in_use}:
            plan.release(in_use, now)
            in_use = []
    assert held >= {*copied}
