"""Ranges with helpers that lie, hang or cannot reach each other, with strangers, and after restarts."""

from typing import Any

from test_aggregator import Bench as AggBench
from test_aggregator import replication
from test_sharded_averaging import PARTS, Aggregator, Round, Site, after_introductions, offer, parts_of, wanted

from agent.foundation.ids import Digest
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.job_state_machine import Restored
from agent.logic.federation.rounds.sharded_averaging import SUM_TIMEOUT_S, WORKS_MAX, RangesEnded, RangeWorker
from agent.logic.federation.state.blob_pins import GUESTS_MAX
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import (
    Aggregate,
    AggregateRange,
    Called,
    FetchBlob,
    ForgetBlob,
    Join,
    Label,
    SendReply,
)
from agent.wire.mesh_calls import Declined, Keep, RangeNotSummed, RangeSummed, Summand, SumRange
from tests.unit.logic.federation.federated_site import (
    ANNA,
    BERT,
    CARL,
    JOB,
    ME,
    Around,
    answered,
    asked,
    digest,
    job,
    new_outbox,
    of,
    value,
)
from tests.unit.logic.federation.federated_site import Bench as MachineBench
from tests.unit.logic.federation.state.test_blob_pins import Bench as CustodyBench


# --- replication ------------------------------------------------------------------------------------
def test_a_member_that_did_not_keep_is_asked_again_in_time() -> None:
    bench = AggBench(committee=(ME, ANNA, BERT))
    for keep in replication(bench):
        bench.outbox.replied(keep.call, Declined("the blob could not be fetched"), 21.0)
    assert bench.aggregation.wake_at() <= 21.0 + 0.5


# --- sharing: liveness ---------------------------------------------------------------------------
def round_of_three(sites_min: int, answer: Any, seconds: float = 3600.0) -> tuple[AggBench, list[Any]]:
    """ME aggregates; ANNA, BERT and ME have offered. ``answer(ask)`` is what a helper says."""
    bench = AggBench(ranges=PARTS, sites_min=sites_min)
    bench.around.held.update(parts_of("me"))
    bench.register.lease.renewed(1e9)
    sites = {"anna": ANNA, "bert": BERT, "me": ME}
    made: list[Any] = []
    now, n = 1.0, 0

    def pump() -> None:
        nonlocal n
        while effects := after_introductions(bench.outbox, now):
            made.extend(effects)
            for e in effects:
                if isinstance(e, FetchBlob):
                    bench.around.held.add(e.digest)
                    bench.aggregation._range_coordinator._range_worker.blob_arrived(e.digest, now)
                    bench.aggregation.blob_arrived(e.digest, now)
                if isinstance(e, AggregateRange):
                    n += 1
                    bench.around.held.add(digest(f"range {n}"))
                    bench.aggregation._range_coordinator._range_worker.work_done(e.token, digest(f"range {n}"), now)
            for ask in asked(effects, SumRange):
                reply = answer(ask)
                bench.outbox.replied(ask.call, reply, now + 0.1)

    pump()
    for name, site in sites.items():
        bench.aggregation.collect(site, offer(name), now)
    pump()
    while now < seconds and not of(made, Join):
        at = bench.aggregation.wake_at()
        if at == NEVER:
            break
        now = max(now, at)
        bench.aggregation.woke(now)
        pump()
    return bench, made


def helper_without_link(ask: Any) -> Any:
    """BERT and ANNA cannot reach each other; each reaches the aggregator."""
    other = "anna" if ask.site == BERT else "bert"
    part = parts_of(other)[ask.message.part]
    if any(summand.part == part for summand in ask.message.summands):
        return RangeNotSummed((part,), (), "parts of updates could not be fetched")
    return RangeSummed(digest(f"good {ask.message.part} {ask.site.hex()}"))


def test_two_sites_that_reach_only_the_aggregator_do_not_end_the_job() -> None:
    """With ``ranges = 1`` this round is made at once."""
    bench, made = round_of_three(3, helper_without_link)
    assert of(made, Join), (bench.aggregation.phase, bench.aggregation.waiting_for)


def test_the_control_all_links_are_there() -> None:
    _, made = round_of_three(3, lambda ask: RangeSummed(digest(f"good {ask.message.part}")))
    assert of(made, Join)


def test_one_helper_that_names_what_nobody_asked_for_is_passed_over() -> None:
    def answer(ask: Any) -> Any:
        if ask.site == BERT:
            return RangeNotSummed((digest("nothing of ours"),), (), "x")
        return RangeSummed(digest(f"good {ask.message.part}"))

    bench, made = round_of_three(2, answer, seconds=50.0)
    assert of(made, Join), (bench.aggregation.phase, bench.aggregation.waiting_for)


def test_one_helper_that_blames_an_update_wrongly_does_not_have_it_left_out() -> None:
    def answer(ask: Any) -> Any:
        part = parts_of("anna")[ask.message.part]
        if ask.site == BERT and any(summand.part == part for summand in ask.message.summands):
            return RangeNotSummed((), (part,), "not finite")
        return RangeSummed(digest(f"good {ask.message.part}"))

    bench, _ = round_of_three(2, answer, seconds=600.0)
    assert bench.aggregation.entries[ANNA].state == "fetched", bench.aggregation.entries[ANNA]


def test_a_helper_that_hangs_is_replaced_within_the_rounds_time() -> None:
    """The job's ``round_timeout_s`` is 60."""
    bench = Aggregator()
    first = bench.begin()[0]
    now = 0.0
    while now < 3000.0:
        now += SUM_TIMEOUT_S
        bench.answer(0, None, now=now)
        bench.sharing.woke(now)
        asks = bench.asks()
        if asks.get(0) != first:
            break
    assert now <= 60.0, f"replaced after {now} s"


# --- sharing: what stays on the disk -------------------------------------------------------------
def test_ranges_that_came_for_a_list_that_was_given_up_go() -> None:
    bench = Aggregator()
    bench.begin()
    bench.answer(0, RangeSummed(digest("r0")))
    bench.arrive(digest("r0"))
    bench.outbox.take()
    bench.fail_here(2, "anna")
    assert bench.ended
    assert bench.borrowed == [digest("r0")], "it goes with the round"


# --- summing -------------------------------------------------------------------------------------
def test_only_the_aggregator_has_ranges_made() -> None:
    bench = MachineBench(job(ranges=PARTS, committee=(ANNA,)), ANNA, BERT, restored=Restored(value())).start()
    made = bench.step(
        Called(7, CARL, SumRange(JOB, 1, 10**9, digest("p0"), 0, PARTS, (Summand(digest("anything"), BERT, 5, None),)))
    )
    assert of(made, FetchBlob) == []


def test_ranges_of_strangers_do_not_push_out_those_of_the_aggregator() -> None:
    bench = MachineBench(job(ranges=PARTS, committee=(ANNA,)), ANNA, BERT, restored=Restored(value())).start()
    bench.around.held.add(digest("p0"))
    bench.step(Called(1, ANNA, wanted(0)))
    made = []
    for n in range(WORKS_MAX):
        made += bench.step(Called(100 + n, CARL, wanted(0, round=1000 + n)))
    assert [effect for effect in of(made, SendReply) if effect.call == 1] == []


def test_a_job_that_was_over_before_the_restart_makes_no_ranges() -> None:
    ended = value(round=3, state="finished", parameters=digest("p3"))
    bench = MachineBench(job(ranges=PARTS, committee=(ANNA,)), ANNA, BERT, restored=Restored(ended)).start()
    bench.around.held.add(digest("p0"))
    made = bench.step(Called(1, ANNA, wanted(0, round=4)))
    assert of(made, FetchBlob) == []
    assert isinstance(answered(made), Declined)


def test_a_stale_range_is_refused_after_a_restart_too() -> None:
    now = value(round=2, epoch=5, parameters=digest("p2"))
    bench = MachineBench(job(ranges=PARTS, committee=(ANNA,)), ANNA, BERT, restored=Restored(now)).start()
    made = bench.step(Called(1, ANNA, wanted(0, round=1, epoch=1)))
    assert isinstance(answered(made), Declined)


def test_a_range_of_one_foreign_blob_does_not_open_it_to_everybody() -> None:
    """A member asks this site to "sum" one part of another job that lies here; the mean of one is that part."""
    outbox, around = new_outbox(), Around(ANNA, CARL)
    secret = digest("part of a job that must stay in the EU")
    around.held.update((digest("p0"), secret))
    range_worker = RangeWorker(JobEnv(job(ranges=PARTS, residency=()), ME, outbox, around))
    range_worker.moved(value(aggregator=CARL), 0.0)
    range_worker.sum(
        CARL, SumRange(JOB, 1, 1, digest("p0"), 1, PARTS, (Summand(secret, ME, 1, None),)), lambda _, __: None, 0.0
    )
    (work,) = of(outbox.take(), AggregateRange)
    assert [update.part for update in work.updates] == [secret]
    range_worker.work_done(work.token, secret, 1.0)  # the mean of a single part is that part, bit for bit
    assert not [effect for effect in of(outbox.take(), Label) if effect.digest == secret and effect.residency == ()]


# --- custody -------------------------------------------------------------------------------------
def test_guests_are_few_even_if_what_they_ask_for_comes_later() -> None:
    bench = CustodyBench()
    calls = {n: tuple(digest(f"{n} {k}") for k in range(8)) for n in range(12)}
    for n, blobs in calls.items():
        bench.blob_pins.keep(n, CARL, Keep(JOB, blobs))
    for blobs in calls.values():
        for blob in blobs:
            bench.around.held.add(blob)
            bench.blob_pins.blob_arrived(blob, 1.0)
    gone = bench.forgotten()
    kept = [blob for blobs in calls.values() for blob in blobs if blob not in gone and bench.blob_pins.needs(blob)]
    assert len(kept) <= GUESTS_MAX, len(kept)


# --- who is cut otherwise ------------------------------------------------------------------------
def test_one_that_is_cut_otherwise_does_not_have_the_honest_one_refused() -> None:
    """Two sites: which is "usual" follows from their ids."""
    for honest, other in ((ANNA, BERT), (BERT, ANNA)):
        bench = Round()
        bench.take(offer("honest", 3), honest)
        bench.take(offer("other", 1), other)
        assert bench.cohort.differently_cut(sorted((honest, other))) == {offer("other", 1).update}


# --- later ---------------------------------------------------------------------------------------
def test_older_parameters_that_several_sites_have_are_asked_of_more_than_one() -> None:
    """Two late updates from the same older parameters; BERT gives its part, and then is gone. ANNA has all."""
    site = Site()
    late = tuple(Summand(parts_of(name)[0], who, 3, digest("old")) for name, who in (("anna", ANNA), ("bert", BERT)))
    site.range_worker.sum(
        CARL, SumRange(JOB, 1, 1, digest("p0"), 0, PARTS, late), lambda r, _: site.replies.append(r), 0.0
    )
    fetches = {effect.digest: effect.sources for effect in of(site.outbox.take(), FetchBlob)}
    assert set(fetches[digest("old")]) == {ANNA, BERT}, "ANNA's update is left out for BERT's sake"


def with_a_range_here() -> AggBench:
    """A bench that has the first range of three updates, and waits for the others."""
    bench = AggBench(ranges=PARTS, sites_min=2)
    bench.around.held.update(parts_of("me"))
    bench.register.lease.renewed(1e9)
    for name, site in (("anna", ANNA), ("bert", BERT), ("me", ME)):
        bench.aggregation.collect(site, offer(name), 1.0)
    ask = asked(after_introductions(bench.outbox, 1.0), SumRange)[0]
    bench.outbox.replied(ask.call, RangeSummed(digest("r0")), 2.0)
    bench.around.held.add(digest("r0"))
    bench.aggregation.blob_arrived(digest("r0"), 2.0)
    return bench


def test_a_range_that_is_here_is_wanted_until_all_are() -> None:
    """Nothing names it: after an hour (``distribution.retention``) it goes, while the last one is still made."""
    bench = with_a_range_here()
    blob_pins, range_worker = (bench.aggregation._blob_pins, bench.aggregation._range_coordinator._range_worker)
    assert digest("r0") in blob_pins.kept() | range_worker.kept


def test_a_range_that_came_does_not_stay_when_the_epoch_is_over() -> None:
    bench = with_a_range_here()
    bench.aggregation.close()
    assert digest("r0") in {effect.digest for effect in of(bench.outbox.take(), ForgetBlob)}


def test_a_mean_that_fails_without_a_culprit_does_not_stop_the_job_for_ever() -> None:
    """An update that ends the aggregation's process makes every mean with it fail, and no site is named."""
    bench = AggBench(sites_min=1)
    bench.register.lease.renewed(1e9)
    for name, site in (("u-anna", ANNA), ("u-bert", BERT), ("u-me", ME)):
        bench.offer(site, name)
    sets, now = [], 1.0
    while now < 3600.0:
        for work in of(bench.outbox.take(), Aggregate):
            sets.append(frozenset(update.part for update in work.updates))
            if digest("u-bert") not in sets[-1]:
                return
            bench.aggregation.work_failed(work.token, "the aggregation ended with status 1", (), now)
        at = bench.aggregation.wake_at()
        if at == NEVER:
            break
        now = max(now, at)
        bench.aggregation.woke(now)
    raise AssertionError(f"{len(sets)} tries of the same set in an hour, phase {bench.aggregation.phase}")


def test_an_update_left_out_after_failures_is_left_out_of_the_ranges_too() -> None:
    bench = AggBench(sites_min=1, ranges=PARTS)
    bench.register.lease.renewed(1e9)
    for name, site in (("anna", ANNA), ("bert", BERT), ("me", ME)):
        bench.aggregation.collect(site, offer(name), 1.0)
    aggregation, now = bench.aggregation, 1.0
    counted_in_ranges = frozenset[Digest]()
    while now < 3600.0:
        counted = frozenset(update.offer.update for update in aggregation._counted)
        if joins := of(bench.outbox.take(), Join):
            assert counted_in_ranges == counted
            if len(counted) < 3:
                return
            aggregation.work_failed(joins[-1].token, "the ranges do not fit", (), now)
        elif aggregation.phase == "averaging" and aggregation._work == "sum ranges":
            counted_in_ranges = counted
            made = tuple(digest(f"r{number}") for number in range(PARTS))
            aggregation._ranges_ended(RangesEnded(made), now)
        else:
            now = max(now, aggregation.wake_at())
            aggregation.woke(now)
    raise AssertionError(f"phase {aggregation.phase}")


def test_ranges_that_arrive_after_the_jobs_date_do_not_replace_its_end() -> None:
    """The committee does not answer, so the end is proposed again and again."""
    bench = AggBench(sites_min=1, ranges=PARTS, begin_by_s=30, committee=(ME, ANNA, BERT))
    aggregation, worker = bench.aggregation, bench.aggregation._range_coordinator._range_worker
    bench.around.held.update(part for name in ("anna", "bert", "me") for part in parts_of(name))
    for name, site in (("anna", ANNA), ("bert", BERT), ("me", ME)):
        aggregation.collect(site, offer(name), 1.0)
    effects = bench.outbox.take()
    for ask in asked(effects, SumRange):
        made = digest(f"r{ask.message.part}")
        bench.outbox.replied(ask.call, RangeSummed(made), 2.0)
        bench.around.held.add(made)
        aggregation.blob_arrived(made, 2.0)
    (own,) = of(effects, AggregateRange)
    while bench.phase() != "committing":
        aggregation.woke(aggregation.wake_at())
    change = aggregation._change
    bench.around.held.add(digest("own"))
    worker.work_done(own.token, digest("own"), 31.0)
    assert (bench.phase(), aggregation._change) == ("committing", change)
