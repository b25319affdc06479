"""The updates that a round accepts in a job with regions."""

import pytest

from agent.foundation.ids import SiteId
from agent.logic.federation.rounds.sharded_averaging import UPDATES_AT_ONE_SITE
from agent.logic.federation.rounds.update_collection import FETCHES_TRIED, Cohort
from agent.logic.federation.state.blob_pins import BlobPins
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import Doubt, FetchBlob
from agent.logic.federation.state.region import region_id
from agent.wire.catalog_documents import Job, Region
from agent.wire.mesh_calls import NoticeReply, Offer
from tests.unit.logic.federation.federated_site import (
    ANNA,
    BERT,
    CARL,
    JOB,
    ME,
    Around,
    digest,
    job,
    new_outbox,
    of,
    site_id,
    value,
)

WITH_A_REGION = job(regions=(Region("north", (ANNA,)),), staleness_max=2, local_rounds_max=2)


class Bench:
    def __init__(self, wanted: Job = WITH_A_REGION) -> None:
        self.outbox, self.around = new_outbox(), Around(ANNA, BERT, CARL)
        self.around.regions = {ANNA: "north", BERT: "north", CARL: "elsewhere"}
        blob_pins = BlobPins(JobEnv(wanted, ME, self.outbox, self.around), lambda: None)
        self.cohort = Cohort(JobEnv(wanted, ME, self.outbox, self.around), blob_pins, lambda _: None)
        self.cohort.open(0.0)

    def offer(self, sender: SiteId, after: int = 0, until: int = 0, name: str = "u", *, is_open: bool = True) -> str:
        offer = Offer(JOB, 1, 1, digest("p0"), digest(name), 5, (), after, until)
        return self.cohort.collect(sender, offer, value(), 1.0, is_open=is_open).outcome

    def arrived(self, sender: SiteId, name: str) -> None:
        """Its update was offered and is here."""
        assert self.offer(sender, name=name) == "collected"
        self.around.held.add(digest(name))
        self.cohort.blob_arrived(digest(name), 1.0)


def test_a_region_is_waited_for_as_one_and_invited_by_nobody() -> None:
    bench, told = Bench(), list[SiteId]()
    bench.cohort.invite(0.0, told.append)
    assert told == [CARL]
    assert set(bench.cohort.entries) == {region_id("north"), CARL, ME}
    assert set(bench.cohort.status().open) == {region_id("north"), CARL, ME}
    bench.around.living.pop(ANNA)
    assert region_id("north") in bench.cohort.status().open, "another of its sites lives"
    bench.around.living.pop(BERT)
    assert region_id("north") not in bench.cohort.status().open


@pytest.mark.parametrize(
    ("sender", "after", "until", "outcome"),
    [
        (ANNA, 0, 1, "collected"),
        (ANNA, 4, 7, "collected"),
        (ANNA, 0, 0, "elsewhere"),
        (ANNA, 0, 4, "elsewhere"),
        (ANNA, 3, 3, "elsewhere"),
        (ANNA, 5, 4, "elsewhere"),
        (ANNA, 0, 2**60, "elsewhere"),
        (CARL, 0, 0, "collected"),
        (CARL, 0, 1, "elsewhere"),
    ],
    ids=[
        "a region's round",
        "with two made alone",
        "a site beside its region",
        "more than it may make",
        "of no round",
        "backwards",
        "of rounds without end",
        "a site of no region",
        "for another's region",
    ],
)
def test_who_may_offer_what(sender: SiteId, after: int, until: int, outcome: str) -> None:
    assert Bench().offer(sender, after, until) == outcome


def test_whoever_speaks_for_a_region_next_takes_its_place() -> None:
    bench = Bench()
    assert bench.offer(ANNA, 0, 1) == "collected"
    assert [f.sources for f in of(bench.outbox.take(), FetchBlob)] == [(ANNA,)]
    assert bench.offer(BERT, 0, 1) == "collected", "the same update, from who lives"
    assert [f.sources for f in of(bench.outbox.take(), FetchBlob)] == [(BERT,)]
    assert bench.cohort.entries[region_id("north")].site == BERT
    assert bench.offer(BERT, 0, 1) == "collected"
    assert of(bench.outbox.take(), FetchBlob) == [], "it is on its way"
    assert bench.offer(BERT, 0, 1, is_open=False) == "collected"
    assert bench.offer(BERT, 0, 2, "other", is_open=False) == "stale"
    assert len([entry for entry in bench.cohort.entries.values() if entry.region]) == 1


def test_a_region_that_gave_up_is_not_waited_for_and_may_still_offer() -> None:
    bench, north = Bench(), region_id("north")
    bench.cohort.invite(0.0, lambda _: None)
    bench.cohort.region_withdrawn(CARL, "it is in no region of the job")
    bench.cohort.region_withdrawn(ANNA, "2 sites gave up")
    assert set(bench.cohort.status().open) == {CARL, ME}
    assert bench.offer(BERT, 0, 1) == "collected"
    bench.cohort.region_withdrawn(ANNA, "2 sites gave up")
    assert bench.cohort.entries[north].state == "offered"


def doubted(bench: Bench) -> list[SiteId]:
    return [effect.site for effect in bench.outbox.take() if isinstance(effect, Doubt)]


def test_the_last_that_a_round_waits_for_are_looked_for_once() -> None:
    bench = Bench(job())
    bench.cohort.invite(0.0, lambda _: None)
    bench.arrived(ME, "mine")
    assert doubted(bench) == [], "three of four are still training"
    bench.arrived(ANNA, "hers")
    assert doubted(bench) == [BERT, CARL]
    bench.arrived(BERT, "his")
    assert doubted(bench) == []
    bench.cohort.open(5.0)
    bench.cohort.invite(5.0, lambda _: None)
    for sender in (ANNA, BERT, CARL):
        bench.arrived(sender, f"next of {sender.hex()[:2]}")
    assert doubted(bench) == [CARL], "never this site itself"


def test_sites_that_cannot_be_invited_or_fetched_from_are_out_of_reach_while_they_live() -> None:
    bench, told = Bench(job()), list[SiteId]()
    bench.around.regions = {}
    bench.cohort.invite(0.0, told.append)
    assert told == [site for site in bench.around.living if site != ME]
    bench.cohort.answered(ANNA, None)
    bench.cohort.answered(BERT, NoticeReply(participates=False, reason="no data"))
    bench.cohort.answered(CARL, NoticeReply(participates=True))
    assert bench.cohort.out_of_reach() == (ANNA,)
    bench.offer(CARL, name="far")
    for _ in range(FETCHES_TRIED):
        assert bench.cohort.out_of_reach() == (ANNA,)
        bench.cohort.blob_missing(digest("far"), 1.0)
        bench.cohort.woke(bench.cohort.wake_at(), is_open=True)
    assert set(bench.cohort.out_of_reach()) == {ANNA, CARL}
    del bench.around.living[ANNA]
    assert bench.cohort.out_of_reach() == (CARL,)


def test_a_round_that_lacks_updates_again_tries_one_that_it_had_gone_on_without() -> None:
    bench = Bench(job())
    bench.around.living |= {site_id(f"site {n}"): 1.0 for n in range(UPDATES_AT_ONE_SITE)}
    bench.cohort.invite(0.0, lambda _: None)
    bench.offer(ANNA)
    bench.cohort.unreachable({digest("u")}, 2.0)
    bench.cohort.woke(bench.cohort.wake_at(), is_open=False)  # while the others are averaged
    assert bench.cohort.status().fetched == ()
    bench.cohort.remind(10.0, lambda _: None)
    assert bench.cohort.status().fetched == (ANNA,)


def overdue_round(*here: SiteId) -> Bench:
    """A round in which all four sites train, and the updates of ``here`` have come after a second."""
    bench = Bench(job(round_timeout_s=120.0))
    bench.cohort.invite(0.0, lambda site: bench.cohort.answered(site, NoticeReply(participates=True)))
    for site in here:
        bench.arrived(site, site.hex())
    return bench


def awaits_transfers(bench: Bench, now: float) -> bool:
    return bench.cohort.awaits_transfers(bench.cohort.status(), now)


def test_a_round_waits_without_limit_for_most_updates_while_they_arrive() -> None:
    bench = overdue_round(ME, ANNA)
    bench.offer(BERT, name="b")
    bench.offer(CARL, name="c")
    assert not awaits_transfers(bench, 10.0), "no data has come"
    bench.around.arriving = {digest("b"), digest("c")}
    assert awaits_transfers(bench, 5000.0)


def test_a_round_waits_for_one_slow_link_until_its_time_out_but_not_for_ever() -> None:
    bench = overdue_round(ME, ANNA, BERT)
    bench.offer(CARL, name="c")
    bench.around.arriving = {digest("c")}
    assert awaits_transfers(bench, 120.0)
    assert not awaits_transfers(bench, 122.0)
    for _ in range(2):
        bench.cohort.closed(bench.cohort.status(), 122.0)
    assert not awaits_transfers(bench, 10.0)


def test_a_site_gets_the_usual_time_after_its_download() -> None:
    bench = overdue_round(ME, ANNA)
    bench.cohort.downloads(BERT, 600.0)
    bench.cohort.downloads(CARL, 600.0)
    assert awaits_transfers(bench, 610.0)
    assert not awaits_transfers(bench, 620.0)
