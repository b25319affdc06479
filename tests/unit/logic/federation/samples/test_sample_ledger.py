"""The ledger under random use, beside plain sets of samples."""

from collections import Counter
from random import Random

import pytest

from agent.logic.federation.samples.lease_sizes import LeaseSizes
from agent.logic.federation.samples.position_set import PositionSet
from agent.logic.federation.samples.sample_ledger import SampleLedger
from agent.logic.federation.samples.sample_order import SampleOrder
from agent.wire.training_work import Span, count_samples, first_samples
from tests.effort import portion
from tests.unit.logic.federation.federated_site import ANNA, BERT, job, site_id


def samples_of(spans):
    return [(span.epoch, span.shard, position) for span in spans for position in range(span.first, span.end)]


def opened(sizes, passes=0, **changes):
    ledger = SampleLedger(SampleOrder(job(**changes), sizes))
    ledger.open((), passes)
    return ledger


@pytest.mark.parametrize("seed", range(portion(200, 20)))
def test_a_position_set_behaves_like_a_set(seed):
    rng, positions, plain = Random(seed), PositionSet(), set()
    for _ in range(100):
        start = rng.randrange(50)
        some = range(start, start + rng.randint(1, 8))
        assert positions.overlaps(some) == bool(plain & set(some))
        assert [at for gap in positions.gaps(some) for at in gap] == sorted(set(some) - plain)
        if rng.random() < 0.5:
            positions.add(some)
            plain |= set(some)
        else:
            positions.remove(some)
            plain -= set(some)
        assert positions.count() == len(plain)
        assert list(positions.bounds) == sorted(set(positions.bounds))


@pytest.mark.parametrize("seed", range(portion(1000, 20)))
def test_every_sample_counts_once_in_each_epoch_whatever_the_sites_do(seed):
    rng = Random(seed)
    sizes = [rng.randint(1, rng.choice((3, 60))) for _ in range(rng.choice((1, 3, 12)))] + [0]
    passes, sites = rng.randint(1, 3), [site_id(str(number)) for number in range(rng.randint(1, 8))]
    every = {(epoch, shard, at) for epoch in range(passes) for shard, size in enumerate(sizes) for at in range(size)}
    ledger, bounds, counted, round_ = opened(sizes), (), Counter(), 0
    while len(counted) < len(every):
        round_ += 1
        assert round_ < 1000, "the job makes no progress"
        ledger.open(bounds, passes, lambda *_: rng.random() < 0.2, lambda _: rng.random() < 0.8)
        wanted = {site: rng.randint(1, 25) for site in sites if rng.random() < 0.8}
        for some in (list(wanted)[:2], list(wanted)[2:]):  # the others join later
            ledger.lease(round_, {site: wanted[site] for site in some})
            ledger.reserve({site: wanted[site] for site in some})
        leases = {(site, n): spans for site in sites for n in range(1, round_ + 1) if (spans := ledger.leased(site, n))}
        leased = Counter(sample for spans in leases.values() for sample in samples_of(spans))
        assert max((leased + counted).values(), default=1) == 1
        left = every - leased.keys() - counted.keys()
        assert ledger.available == len(left)
        assert not left or all(count_samples(leases[site, round_]) == wanted[site] for site in wanted)
        newest = max((span.epoch for (_, n), spans in leases.items() if n == round_ for span in spans), default=0)
        assert all(epoch >= newest for epoch, _, _ in left), "an epoch was begun before the last one was used up"

        if rng.random() < 0.2:  # a new aggregator, which hears of only some leases
            ledger = opened(sizes)
            ledger.open(bounds, passes)
            leases = {key: spans for key, spans in leases.items() if rng.random() < 0.7}
            assert all(ledger.claim(site, n, spans) for (site, n), spans in leases.items())
        lost = rng.choice(sites)
        ledger.release(lost)
        used = [
            span
            for (site, _), spans in leases.items()
            if (site != lost or len(sites) == 1) and rng.random() < 0.8
            for span in first_samples(spans, rng.randint(1, 30))
        ]
        bounds = ledger.count(used)
        counted.update(samples_of(used))
    assert counted == Counter(every)
    assert bounds == (0, len(every))


@pytest.mark.parametrize(
    "spans",
    [
        [Span(0, 0, 4, 2)],
        [Span(0, 0, 6, 2), Span(0, 0, 7, 1)],
        [Span(0, 0, 9, 2)],
        [Span(0, 1, 0, 1)],
        [Span(2, 0, 0, 1)],
    ],
    ids=["counted", "twice", "beyond its shard", "for validation", "beyond the passes"],
)
def test_samples_that_may_not_count_are_neither_leased_nor_counted(spans):
    ledger = opened([10, 0], 2)
    ledger.open(ledger.count([Span(0, 0, 0, 5)]), 2)
    assert not ledger.claim(ANNA, 2, spans)
    with pytest.raises(ValueError, match="at most once"):
        ledger.count(spans)


def test_a_site_cannot_claim_what_another_has_leased_but_what_it_has_only_reserved():
    ledger = opened([100])
    ledger.lease(1, {ANNA: 10})
    assert not ledger.claim(BERT, 1, [Span(0, 0, 9, 5)])
    assert not ledger.claim(BERT, 1, [])
    assert ledger.claim(BERT, 1, [Span(0, 0, 10, 5)])
    ledger.lease(1, {ANNA: 10})
    assert ledger.leased(ANNA, 1) == (Span(0, 0, 0, 10), Span(0, 0, 15, 10))


def test_the_order_of_shards_depends_on_the_epoch_and_the_seed_and_never_changes():
    def shards(**changes):
        ledger = opened([1] * 8, **changes)
        ledger.lease(1, {ANNA: 16})
        return [span.shard for span in ledger.leased(ANNA, 1)]

    committed = [7, 1, 6, 0, 5, 4, 2, 3, 4, 3, 1, 7, 0, 6, 5, 2]  # stored ledgers rely on it
    assert shards(seed=1) == shards(seed=1, id="other") == committed
    assert shards(seed=2) != shards(seed=1)
    assert shards(seed=0) != shards(seed=0, id="other")


def test_the_ledger_stays_small_with_a_thousand_sites_and_a_hundred_thousand_shards():
    rng, sites = Random(1), [site_id(str(number)) for number in range(1000)]
    ledger, bounds = opened([50_000] * 100_000), ()
    for round_ in range(1, 11):
        ledger.open(bounds, 0, stays=lambda _: rng.random() < 0.98)
        ledger.lease(round_, dict.fromkeys(sites, 40_000))
        ledger.reserve(dict.fromkeys(sites, 20_000))
        used = (first_samples(ledger.leased(site, round_), rng.randint(15_000, 25_000)) for site in sites)
        bounds = ledger.count(span for spans in used for span in spans)
        assert len(bounds) <= 4 * len(sites)


@pytest.mark.parametrize("sites", [1, 2, 3, 7])
def test_no_site_and_no_round_is_left_with_less_than_a_batch(sites):
    for samples in range(16, 420, 7):
        ledger, spec = opened([samples - 9, 9], passes=1), job(round_steps=5, batch=16)
        sizes, ids = (
            LeaseSizes(spec, SampleOrder(spec, [samples - 9, 9])),
            [site_id(str(number)) for number in range(sites)],
        )
        counts = []
        while ledger.available:
            ledger.lease(1, sizes.shares(sizes.wanted(ids, sites), ledger.available, 0))
            leases = [ledger.leased(site, 1) for site in ledger.holders]
            counts += map(count_samples, leases)
            ledger.reserve(sizes.wanted(ids, sites))
            ledger.open(ledger.count(span for spans in leases for span in spans), 1)
        assert sum(counts) == samples
        assert min(counts) >= 16
