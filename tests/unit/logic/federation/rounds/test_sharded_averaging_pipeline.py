"""Ranges of large rounds: parts are fetched early and only once, and a lost site costs little."""

from dataclasses import replace

from test_aggregator import Bench as AggregatorBench
from test_sharded_averaging import PARTS, Aggregator, Site, after_introductions, offer, parts_of, wanted

from agent.logic.federation.rounds.aggregator import FETCH_EARLY_AFTER_S
from agent.logic.federation.rounds.fetched_parts import FETCHES_MAX
from agent.logic.federation.rounds.sharded_averaging import RangeWorker
from agent.logic.federation.rounds.update_weighting import CountedUpdate
from agent.logic.federation.state.events import AggregateRange, FetchBlob
from agent.logic.federation.state.transfer_calls import STILL_ARRIVING
from agent.wire.catalog_documents import OLDER_RANGES_MAX, RANGES_MAX
from agent.wire.gateway_control_messages import READERS_MAX
from agent.wire.limits import MEMBERS_MAX, MESH_BODY_BYTES_MAX
from agent.wire.mesh_calls import AllowFetch, Done, RangeNotSummed, Summand, SumRange
from agent.wire.messagepack_codec import pack, unpack
from tests.unit.logic.federation.federated_site import ANNA, BERT, CARL, JOB, ME, asked, digest, job, of, value

MANY = tuple(Summand(digest(f"x{n}"), ANNA, 5, None) for n in range(PARTS * FETCHES_MAX))


def ranges_made_by(worker: RangeWorker) -> set[int]:
    return {part for part in range(PARTS) if worker.needs(parts_of("anna")[part])}


# --- an owner ------------------------------------------------------------------------------------
def test_the_owners_of_ranges_begin_with_different_sites() -> None:
    first = [Site().ask(SumRange(JOB, 1, 1, digest("p0"), part, PARTS, MANY)) for part in range(PARTS)]
    assert [blob for blobs in first for blob in blobs] == [summand.part for summand in MANY]


def test_parts_that_were_fetched_early_are_not_fetched_again_and_go_with_the_round() -> None:
    site = Site()
    assert site.ask(replace(wanted(0, "anna", "me"), is_early=True)) == [parts_of("anna")[0], parts_of("me")[0]]
    assert site.replies == [Done()]
    site.serve(parts_of("anna")[0])
    assert of(site.outbox.take(), AggregateRange) == []
    assert site.ask(wanted(0, "anna", "bert")) == [parts_of("bert")[0]]
    site.range_worker.moved(value(round=1), 2.0)
    assert site.forgotten() == {parts_of("anna")[0]}
    site.serve(parts_of("me")[0])
    assert site.forgotten() == {parts_of("me")[0]}, "it was under way"
    assert site.range_worker.kept == set()


def test_few_parts_are_fetched_early_at_a_time() -> None:
    site = Site()
    assert len(site.ask(SumRange(JOB, 1, 1, digest("p0"), 0, PARTS, MANY, is_early=True))) == FETCHES_MAX
    site.range_worker.blob_missing(MANY[0].part, 1.0)
    assert [effect.digest for effect in of(site.outbox.take(), FetchBlob)] == [MANY[FETCHES_MAX].part]


def test_of_many_small_parts_more_are_fetched_at_a_time() -> None:
    for is_early in (False, True):
        assert len(Site().ask(SumRange(JOB, 1, 1, digest("p0"), 0, 160, MANY, is_early=is_early))) == 20


def test_an_owner_that_gets_one_small_part_after_the_other_is_not_taken_to_hang() -> None:
    site, message = Site(), SumRange(JOB, 1, 1, digest("p0"), 0, PARTS, MANY)
    site.ask(message)
    site.serve(MANY[0].part)
    for _ in range(2):
        site.ask(replace(message, is_probe=True))
    assert site.replies == [STILL_ARRIVING], "no part has come between the probes"


# --- the aggregator ------------------------------------------------------------------------------
def test_owners_hear_of_each_update_once_and_keep_their_ranges() -> None:
    bench = Aggregator()
    anna, bert, _ = bench.counted
    bench.sharing.fetch_early(2, 1, digest("p0"), [bert], 4, 0.0)
    assert bench.asks() == {0: BERT}, "the others have not delivered"
    bench.sharing.fetch_early(2, 1, digest("p0"), [anna, bert], 4, 1.0)
    assert bench.asks() == {0: BERT, 1: ANNA}
    assert [[summand.site for summand in message.summands] for message in bench.messages()] == [[ANNA], [ANNA, BERT]]
    assert all(message.is_early for message in bench.messages())
    assert bench.begin() == {0: BERT, 1: ANNA}
    assert not any(message.is_early for message in bench.messages())


def test_parts_are_fetched_early_only_in_a_job_that_older_sites_do_not_read() -> None:
    for bits, is_early in ((32, False), (4, True)):
        bench = AggregatorBench(ranges=PARTS, sites_min=3, result_bits=bits)
        bench.aggregation.collect(ANNA, offer("anna"), 1.0)
        bench.aggregation.woke(1.0 + FETCH_EARLY_AFTER_S)
        assert bool(asked(after_introductions(bench.outbox, 2.0), SumRange)) == is_early


def test_a_site_that_is_gone_ends_the_work_at_once_and_only_its_range_moves() -> None:
    for gone in range(PARTS):
        bench = Aggregator()
        bench.around.living[CARL] = 1.0
        bench.counted.append(CountedUpdate(offer("carl"), CARL))
        owners = bench.begin()
        del bench.around.living[owners[gone]]
        bench.sharing.drop_offline(1.0)
        (lost,) = [update for update in bench.counted if update.site == owners[gone]]
        assert [ended.missing for ended in bench.ended] == [{lost.offer.update}]
        bench.counted.remove(lost)
        del owners[gone]
        assert bench.begin() == owners


def test_a_site_is_told_again_of_an_owner_that_cannot_fetch_its_part() -> None:
    bench = Aggregator()
    owner = bench.begin()[0]
    name, other = ("bert", BERT) if owner == ANNA else ("anna", ANNA)
    bench.answer(0, RangeNotSummed((parts_of(name)[0],), (), "x"))
    (told,) = asked(bench.outbox.take(), AllowFetch)
    assert (told.site, told.message.sites) == (other, (owner,))
    bench.outbox.replied(told.call, Done(), 1.0)
    assert bench.asks() == {0: owner}


def test_of_the_ranges_that_are_reported_the_aggregator_makes_one_at_a_time() -> None:
    bench = Aggregator()
    bench.begin()
    for part in (0, 1):
        bench.answer(part, RangeNotSummed((), (parts_of("anna")[part],), "not finite"))
    assert (bench.ended, ranges_made_by(bench.range_worker)) == ([], {0, 2}), "the last is its own"
    for name in ("anna", "bert"):
        bench.around.held.add(parts_of(name)[0])
        bench.range_worker.blob_arrived(parts_of(name)[0], 1.0)
    (work,) = of(bench.outbox.take(), AggregateRange)
    bench.around.held.add(digest("r0"))
    bench.range_worker.work_done(work.token, digest("r0"), 1.0)
    assert ranges_made_by(bench.range_worker) == {0, 1, 2}, "the report was wrong"
    bench.fail_here(1, "anna", is_missing=False)
    assert [ended.spoiled for ended in bench.ended] == [{offer("anna").update}]


# --- limits --------------------------------------------------------------------------------------
def test_older_sites_do_not_read_a_job_with_more_ranges_than_they_know() -> None:
    assert not job(ranges=OLDER_RANGES_MAX).is_split
    assert job(ranges=OLDER_RANGES_MAX + 1).is_split


def test_the_largest_round_fits_its_messages_and_labels() -> None:
    summands = (Summand(digest("part"), ME, 2**40, digest("older")),) * MEMBERS_MAX
    largest = SumRange(JOB, 1, 1, digest("p0"), RANGES_MAX - 1, RANGES_MAX, summands)
    for message in (largest, offer("anna", RANGES_MAX), AllowFetch(JOB, (ME,) * RANGES_MAX)):
        assert len(pack(message)) < MESH_BODY_BYTES_MAX
        assert unpack(type(message), pack(message)) == message
    assert READERS_MAX >= 2 * RANGES_MAX, "each owner, and one that replaces it"
