"""Regions that are cut off, too slow, or offer several updates."""

from agent.foundation.ids import SiteId
from agent.logic.federation.rounds.region_job_bridge import ALONE_AFTER_S
from agent.logic.federation.rounds.update_collection import Cohort
from agent.logic.federation.state.blob_pins import BlobPins
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import Ask, ForgetBlob, FromRegion, FromWhole, Tell
from agent.logic.federation.state.job_register_transitions import (
    Contribution,
    Contributions,
    JobValue,
    ParentRound,
    adopt_above,
    commit_round,
    decode,
    encode_value,
    go_on_alone,
)
from agent.logic.federation.state.region import region_id
from agent.wire.catalog_documents import Region
from agent.wire.mesh_calls import Keep, Offer
from tests.unit.logic.federation.federated_site import ANNA, BERT, JOB, ME, Around, digest, job, new_outbox, of, value
from tests.unit.logic.federation.rounds import test_region_job_bridge as ties


def applied(change, held: JobValue) -> JobValue:
    after = change(encode_value(held))
    assert isinstance(after, bytes), after
    found = decode(after)
    assert found is not None
    return found


def committed(held: JobValue, round_: int, operation: bytes) -> JobValue:
    assert held.parameters is not None
    change = commit_round(
        round_,
        digest(f"n{round_}"),
        digest(f"c{round_}"),
        1,
        operation,
        rounds=99,
        has_end=False,
        base=held.parameters,
        samples=70,
    )
    return applied(change, held)


# --- counted meanwhile ---------------------------------------------------------------------------
def test_a_region_counted_between_two_silences_offers_the_rest_or_starts_anew() -> None:
    """Alone once, offered (0, 2] while the link was there, alone again: the whole job counts (0, 2]."""
    start = value(round=0, parameters=digest("p0"), above=ParentRound(0, 0, digest("p0"), 0))
    one = committed(start, 1, b"1")
    alone = applied(go_on_alone(1, 1, b"2"), one)  # told: round 1
    two = committed(alone, 2, b"3")
    bench = ties.Bench()
    bench.delegate.follow(ties.whole_value(0), 0.0)
    (offer,) = bench.speak(two)  # the link is back for a moment
    assert (offer.after, offer.until) == (0, 2)
    again = applied(go_on_alone(2, 1, b"4"), two)  # and gone again
    three = committed(again, 3, b"5")
    # Back: the whole job has counted what it was offered.
    entry = Contribution(ME, two.parameters, 70, (), region="north", after=0, until=2)
    bench.rounds[1] = Contributions(ties.WHOLE.id, 1, 1, ME, digest("p0"), digest("p1"), (entry,), None)
    bench.delegate.follow(ties.whole_value(1), 1.0)
    offers = bench.speak(three)
    region = ties.Region1()
    plan = region.plan(three, 1, settled=2)
    assert offers or plan == "adopt", "it neither offers (2, 3] nor starts from the newest parameters"


# --- what is kept on disk ------------------------------------------------------------------------
def test_a_region_that_is_too_slow_keeps_no_more_than_a_few_parameters() -> None:
    """Each time its round would count no more it adopts newer parameters; its own round stays 0."""
    around, out = Around(ANNA), new_outbox()
    held: list[JobValue] = [value(round=0, parameters=digest("p0"), above=ParentRound(0, 0, digest("p0"), 0))]
    blob_pins = BlobPins(JobEnv(job(), ME, out, around), lambda: held[0])
    for whole in range(3, 300, 3):
        blob = digest(f"p{whole}")
        blob_pins.keep(whole, ANNA, Keep(JOB, (blob,)))
        around.held.add(blob)
        blob_pins.blob_arrived(blob, 1.0)
        change = adopt_above(ParentRound(0, whole, blob, 0), 1, b"%d" % whole)
        held[0] = applied(change, held[0])
        blob_pins.moved(held[0])
        gone = {f.digest for f in of(out.take(), ForgetBlob) if not blob_pins.needs(f.digest)}
        around.held -= gone
    assert len(around.held) <= 3, f"{len(around.held)} models are kept for a region of no rounds"


def test_what_an_aggregator_that_lost_had_kept_goes_when_the_job_moves_on() -> None:
    around, out = Around(ANNA), new_outbox()
    held = [value(round=0)]
    blob_pins = BlobPins(JobEnv(job(), ME, out, around), lambda: held[0])
    for round_ in range(1, 20):
        winner, loser = digest(f"p{round_}"), digest(f"other{round_}")
        for call, blob in ((2 * round_, winner), (2 * round_ + 1, loser)):
            blob_pins.keep(call, ANNA, Keep(JOB, (blob,)))
            around.held.add(blob)
            blob_pins.blob_arrived(blob, 1.0)
        held[0] = value(round=round_, parameters=winner)
        blob_pins.moved(held[0])
        blob_pins.settled([])
        gone = {f.digest for f in of(out.take(), ForgetBlob) if not blob_pins.needs(f.digest)}
        around.held -= gone
    assert len(around.held) <= 6, f"{len(around.held)} models are kept"


# --- cut off -------------------------------------------------------------------------------------
def test_a_region_that_knows_of_newer_parameters_but_cannot_have_them_goes_on_alone() -> None:
    """Its delegate read that all is counted, then the link went, before the parameters were fetched."""
    region, done = ties.Region1(), ties.region_value(1, 0, 0)
    plan = region.plan(done, 1, settled=1, silent=10.0, now=10_000.0)
    assert plan == "alone", "it waits for parameters out of reach as long as the cut lasts"


def test_a_retry_of_an_offer_is_no_reading_of_the_whole_job() -> None:
    """The register is silent from 0 s on; the region goes on alone 5 s later, whatever is retried."""
    bench = ties.Bench()
    told: list[FromWhole] = []

    def drain() -> None:
        for tell in of(bench.outbox.take(), Tell):
            assert isinstance(tell.event, FromWhole)
            told.append(tell.event)

    bench.delegate.follow(ties.whole_value(0), -1.0)
    bench.delegate.unreadable(0.0)
    bench.delegate.from_region(
        FromRegion(ties.region_value(1, 0, 0), speaks=True, is_here=True), 1.0
    )  # the region has committed a round meanwhile
    bench.delegate.unreadable(2.5)
    drain()
    assert told[-1].silent_since == 0.0, f"silent since {told[-1].silent_since}"


# --- several offers ------------------------------------------------------------------------------
def test_an_update_that_is_here_is_not_displaced_by_one_that_never_comes() -> None:
    """A site of the region that speaks no more, or lies, offers another; its blob cannot be had."""
    out, around = new_outbox(), Around(ANNA, BERT)
    around.regions = {ANNA: "north", BERT: "north"}
    wanted = job(regions=(Region("north", (ANNA,)),), staleness_max=2, local_rounds_max=2)
    blob_pins = BlobPins(JobEnv(wanted, ME, out, around), lambda: None)
    cohort = Cohort(JobEnv(wanted, ME, out, around), blob_pins, lambda _: None)
    cohort.open(0.0)

    def offer(sender: SiteId, after: int, until: int, name: str) -> str:
        made = Offer(JOB, 1, 1, digest("p0"), digest(name), 5, (), after, until)
        return cohort.collect(sender, made, value(), 1.0, is_open=True).outcome

    assert offer(ANNA, 0, 2, "newest") == "collected"
    around.held.add(digest("newest"))
    cohort.blob_arrived(digest("newest"), 2.0)
    assert cohort.status().fetched == (region_id("north"),)
    offer(BERT, 0, 1, "older")
    around.living.pop(BERT)
    cohort.blob_missing(digest("older"), 3.0)
    assert cohort.status().fetched == (region_id("north"),), "ANNA was told: collected; it offers no more"


def test_a_region_with_an_offer_under_way_goes_on_alone_in_time() -> None:
    """The link goes at 0 s: reads fail after 2 s and are tried again 0.75 s later, offers after 5 s."""
    bench, done = ties.Bench(), ties.region_value(1, 0, 0)
    bench.delegate.follow(ties.whole_value(0), -1.0)
    bench.delegate.from_region(FromRegion(done, speaks=True, is_here=True), -0.5)
    region, asks, now, read_ends = ties.Region1(), list[tuple[float, int]](), 0.0, 2.0
    while now < 60.0:
        for effect in bench.outbox.take():
            if isinstance(effect, Tell) and isinstance(effect.event, FromWhole):
                region.whole.news = effect.event
            elif isinstance(effect, Ask):
                asks.append((now + 5.0, effect.call))
        if region.whole.news is not None and region.whole.plan(done, now) == "alone":
            break
        now = min(
            [read_ends, bench.delegate.wake_at(), *(at for at, _ in asks)]
            + ([at] if (at := region.whole.alone_at(done)) > now else [])
        )
        for at, call in list(asks):
            if at <= now:
                asks.remove((at, call))
                bench.outbox.replied(call, None, now)
        bench.delegate.woke(now)
        if now >= read_ends:
            bench.delegate.unreadable(now)
            read_ends += 2.75
    assert now <= 2.0 + ALONE_AFTER_S + 3.0, f"alone after {now} s"
