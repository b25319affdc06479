"""The order of a sampled round, and who holds its seats."""

from collections import Counter
from dataclasses import replace

from agent.foundation.ids import JobId, SiteId
from agent.logic.federation.rounds.sampling import sampling_order
from agent.logic.federation.rounds.update_collection import DECLINED_S, REMIND_S, Cohort
from agent.logic.federation.state.blob_pins import BlobPins
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.job_register_transitions import LeftOut
from agent.wire.mesh_calls import NoticeReply, Offer
from tests.unit.logic.federation.federated_site import (
    JOB,
    ME,
    Around,
    contributions,
    digest,
    job,
    new_outbox,
    site_id,
    value,
)

SITES = [site_id(f"site {number}") for number in range(20)]
SAMPLED = job(sites_per_round=2, staleness_max=1)
YES, NO = NoticeReply(participates=True), NoticeReply(participates=False, reason="no data")


def test_every_site_and_every_pair_is_sampled_equally_often() -> None:
    cohorts = [sampling_order(SAMPLED, number, SITES)[:5] for number in range(4000)]
    sites = Counter(site for cohort in cohorts for site in cohort)
    pairs = Counter((a, b) for cohort in cohorts for a in cohort for b in cohort if a < b)
    assert (len(sites), len(pairs)) == (20, 190)
    assert all(abs(times - 1000) < 110 for times in sites.values())  # four standard deviations
    assert all(abs(times - 4000 * 10 / 190) < 60 for times in pairs.values())


def test_the_order_depends_on_the_seed_or_else_on_the_job() -> None:
    other, order = JobId("job-00000002"), sampling_order(SAMPLED, 1, SITES)
    assert sampling_order(replace(SAMPLED, id=other), 1, reversed(SITES)) == order
    assert sampling_order(replace(SAMPLED, seed=2), 1, SITES) != order
    unseeded = replace(SAMPLED, seed=0)
    assert sampling_order(unseeded, 1, SITES) != sampling_order(replace(unseeded, id=other), 1, SITES)


class Round:
    """The second round at an aggregator without data; ``order[-1]`` was too late for the first."""

    def __init__(self) -> None:
        self.around, self.order = Around(*SITES), sampling_order(SAMPLED, 2, SITES)
        self.around.refuses = "no data"
        first = replace(contributions(1)[2], left_out=(LeftOut(self.order[-1], "not in time"),))
        env = JobEnv(SAMPLED, ME, new_outbox(), self.around)
        self.cohort = Cohort(env, BlobPins(env, lambda: None), {1: first}.get)
        self.asked: list[SiteId] = []
        self.cohort.open(0.0, 2)
        self.cohort.invite(0.0, self.asked.append)

    def answer(self, place: int, reply: NoticeReply | None, now: float = 0.0) -> None:
        self.cohort.answered(self.order[place], reply)
        self.cohort.fill_seats(now, self.asked.append)

    def offer(self, place: int, round_: int = 2, now: float = 1.0) -> None:
        update = digest(f"u {place} {round_}")
        self.around.held |= {update, digest("p0")}
        offer = Offer(JOB, 1, round_, digest(f"p{round_ - 1}"), update, 5, ())
        start = value(round=1, parameters=digest("p1"))
        reply = self.cohort.collect(self.order[place], offer, start, now, is_open=True)
        assert reply.outcome == "collected"

    def counted(self) -> list[int]:
        return sorted(self.order.index(site) for site in self.cohort.status().fetched)


def test_the_next_site_replaces_one_that_declines_is_silent_or_gives_up() -> None:
    one = Round()
    one.answer(0, NO)
    one.answer(1, None)
    one.cohort.withdrawn(one.order[2], "it failed")
    one.answer(3, YES)
    assert one.asked == one.order[:5]


def test_a_site_that_comes_back_is_not_counted_beside_its_replacement() -> None:
    one = Round()
    one.answer(0, None)
    for place in (2, 1, 0):
        one.offer(place)
    assert one.counted() == [0, 1]


def test_an_update_without_a_seat_counts_only_once_its_site_is_drawn() -> None:
    one = Round()
    one.offer(2)
    one.offer(7)
    assert one.counted() == []
    one.answer(0, NO)
    assert one.counted() == [2]
    assert one.asked == one.order[:2]


def test_a_late_update_counts_only_if_its_site_was_sampled() -> None:
    one = Round()
    for place in (0, 1):
        one.offer(place)
    for place in (18, 19):
        one.offer(place, round_=1)
    assert one.counted() == [0, 1, 19]


def test_a_replacement_gets_as_much_time_as_the_others() -> None:
    one = Round()
    one.offer(0, now=10.0)
    before = one.cohort.status().close_at
    one.answer(1, None, now=5.0)
    assert one.cohort.status().close_at == before + 5.0


def test_a_round_that_lacks_updates_replaces_a_site_that_no_longer_trains() -> None:
    one = Round()
    one.offer(0)
    one.answer(1, YES)
    one.cohort.remind(REMIND_S + 1.0, one.asked.append)
    one.answer(1, NO)
    assert one.asked == [one.order[place] for place in (0, 1, 1, 2)]


def test_a_round_without_sites_asks_again_after_a_long_time() -> None:
    one = Round()
    for place in range(20):
        one.answer(place, NO)
    for now, asked in ((DECLINED_S - 1.0, 20), (DECLINED_S + 1.0, 22)):
        one.cohort.remind(now, one.asked.append)
        one.cohort.invite(now, one.asked.append)
        assert len(one.asked) == asked
