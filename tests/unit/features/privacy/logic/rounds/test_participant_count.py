"""Whom a site counts as taking part, and what asking costs; the simulator tries it with a lying aggregator."""

import pytest

from agent.features.privacy.logic.rounds.participant_count import ASKED_AT_ONCE_MAX, FRESH_S, ParticipantCount
from agent.foundation.ids import SiteId
from agent.logic.federation.rounds.aggregator_watch import ENDED_HERE
from agent.logic.federation.rounds.sampling import sum_order
from agent.logic.federation.state.effect_queue import JobEnv
from agent.wire.catalog_documents import Privacy
from agent.wire.mesh_calls import Declined, NoticeReply, Reply
from tests.unit.logic.federation.federated_site import ANNA, BERT, ME, Around, digest, job, new_outbox

BASE, COHORT = digest("p0"), (ME, ANNA, BERT)


class Asking:
    def __init__(self, others: int, **keys: int) -> None:
        sites = [SiteId(b"%032d" % number) for number in range(others)]
        self.outbox, self.calls = new_outbox(), []
        env = JobEnv(job(privacy=Privacy(secure_sum=True), **keys), ME, self.outbox, Around(ANNA, BERT, *sites))
        self.count = ParticipantCount(env, lambda: None, lambda _: None)
        self.cohort, self.order = COHORT, sum_order(env.job, 1, [*COHORT, *sites])

    def result(self, reply: Reply | None, now: float = 0.0, enough: int = 3) -> int | None:
        self.count.survivors_min(self.cohort, 1, BASE, enough, now)
        while asks := self.outbox.take():
            self.calls.append(len(asks))
            for ask in asks:
                self.outbox.replied(ask.call, reply, now)
        return self.count.survivors_min(self.cohort, 1, BASE, enough, now)


@pytest.mark.parametrize(
    ("reply", "least"),
    [
        (NoticeReply(True), 9),
        (NoticeReply(False, ENDED_HERE), 9),
        (NoticeReply(True, gave_up_on=digest("crafted")), 9),
        (NoticeReply(True, gave_up_on=BASE), 3),
        (NoticeReply(False, "no data set"), 3),
        (Declined("no such job"), 3),
        (None, 3),
    ],
)
def test_a_site_counts_unless_it_declines_is_silent_or_fails_on_these_parameters(
    reply: Reply | None, least: int
) -> None:
    assert Asking(13).result(reply) == least


@pytest.mark.parametrize(("keys", "seats", "threshold"), [({"sites_per_round": 10}, 10, 6), ({}, 64, 33)])
@pytest.mark.parametrize("replaced", [0, 1, 4, 10])
def test_only_the_first_sites_in_the_rounds_order_count_towards_the_threshold(keys, seats, threshold, replaced) -> None:
    asking = Asking(500, **keys)
    asking.cohort = [*asking.order[replaced:seats], *asking.order[200 : 200 + replaced]]
    assert asking.result(NoticeReply(True), enough=threshold) == threshold + replaced
    assert sum(asking.calls) <= (2 * ASKED_AT_ONCE_MAX if replaced else 0)
    assert len({*asking.count.passed_over()} - {*asking.cohort}) == replaced


def test_a_cohort_may_replace_any_number_of_sites_that_decline() -> None:
    asking = Asking(500, sites_per_round=10)
    asking.cohort = [ME, *[site for site in asking.order[100:] if site != ME][:9]]
    assert asking.result(NoticeReply(False), enough=6) == 6


def test_sites_without_the_data_are_not_asked_in_every_round() -> None:
    asking = Asking(500)
    for now in (0.0, 2 * FRESH_S, 200.0):
        assert asking.result(NoticeReply(False), now) == 3
    assert max(asking.calls) == ASKED_AT_ONCE_MAX
    assert sum(asking.calls) < 500 + ASKED_AT_ONCE_MAX
    assert asking.result(NoticeReply(True), 300.0) >= 33


def test_a_count_that_was_cut_short_is_not_used_for_a_cohort_with_a_lower_minimum() -> None:
    asking = Asking(13)
    assert (asking.result(NoticeReply(True), enough=64), asking.calls) == (3, [])
    assert asking.result(NoticeReply(True)) == 9
