from dataclasses import replace
from sys import float_info

import pytest

from agent.logic.federation.rounds.update_weighting import CountedUpdate, summed_work, totals_after, weighted_by_work
from agent.logic.federation.state.job_register_transitions import Contribution
from agent.wire.mesh_calls import Offer
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.training_work import AMOUNT_MAX, SPANS_MAX, Span, Work, WorkTotals
from tests.unit.logic.federation.federated_site import ANNA, JOB, digest

FAST, SLOW = Work(3000, "tokens", 30, 10.0, 2.0), Work(1000, "tokens", 10, 12.0, 4.0)


def weights(*works, late_by=0):
    offers = (Offer(JOB, 1, 1, digest("p0"), digest("u"), 50, (), work=work) for work in works)
    updates = [CountedUpdate(offer, ANNA, late_by=late_by) for offer in offers]
    return [update.summand().weight for update in weighted_by_work(updates)]


def test_updates_weigh_as_much_as_their_work_and_late_ones_less():
    assert weights(FAST, SLOW) == [3000, 1000]
    assert weights(FAST, SLOW, late_by=3) == [1500, 500]


@pytest.mark.parametrize("other", [None, replace(SLOW, unit="samples"), replace(SLOW, amount=0)])
def test_work_that_cannot_be_compared_leaves_the_samples_as_weights(other):
    assert weights(FAST, other) == [50, 50]


def test_huge_amounts_keep_their_ratio_within_what_an_exact_mean_takes():
    large, small = weights(replace(FAST, amount=AMOUNT_MAX), replace(SLOW, amount=AMOUNT_MAX // 4))
    assert large == 4 * small
    assert large + small < 2**32


def test_a_regions_work_is_that_of_its_sites_side_by_side():
    assert summed_work([FAST, SLOW]) == Work(4000, "tokens", 30, 11.0, 2.5)


def test_the_global_step_grows_by_the_most_steps_of_a_site_or_else_by_round_steps():
    entries = [Contribution(ANNA, digest("u"), 8, spans=(Span(0, 0, 0, 8),), work=work) for work in (FAST, SLOW)]
    assert totals_after(WorkTotals(5, 1, 1), entries, 0) == WorkTotals(35, 17, 4001)
    assert totals_after(WorkTotals(5), [Contribution(ANNA, digest("u"), 8)], 100) == WorkTotals(105)


def test_no_site_moves_the_global_step_by_more_than_round_steps():
    entries = [Contribution(ANNA, digest("u"), 8, work=replace(FAST, steps=AMOUNT_MAX))]
    assert totals_after(WorkTotals(5), entries, 100).steps == 105


def test_no_reported_work_makes_the_job_state_unreadable():
    entries = [Contribution(ANNA, digest("u"), 8, spans=(Span(0, 0, 0, 2**48),) * SPANS_MAX, work=FAST)] * 32
    totals = totals_after(WorkTotals(2**63 - 1, 0, 2**63 - 1), entries, 0)
    assert unpack(WorkTotals, pack(totals)) == totals
    for sites in range(1, 30):
        work = summed_work([replace(FAST, loss=float_info.max)] * sites)
        assert unpack(Work, pack(work)) == work
