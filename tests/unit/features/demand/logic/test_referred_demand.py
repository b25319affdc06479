"""The sum of nearby sites' demand."""

import pytest

from agent.features.demand.logic.demand import Flow
from agent.features.demand.logic.referrals import is_overloaded
from agent.features.demand.logic.referred_demand import SENDERS_MAX, ReferredDemand
from agent.wire.placement_messages import Referral


def test_senders_add_up_until_their_next_referral_is_overdue():
    demand = ReferredDemand()
    demand.add(b"quiet", Referral("model", (), 10, 100.0, 0.01, is_late=False), 0.0)
    demand.add(b"busy", Referral("model", (), 20, 4.0, 0.04, is_late=False), 50.0)
    assert demand.total(55.0) == pytest.approx((5.1, 0.201))
    assert demand.total(70.0) == pytest.approx((0.1, 0.001))
    assert demand.total(400.0) == (0, 0)


def test_the_number_of_senders_is_limited():
    demand = ReferredDemand()
    for number in range(2 * SENDERS_MAX):
        demand.add(number.to_bytes(32), Referral("model", (), 4, 4.0, 0.01, is_late=False), 0.0)
    assert demand.total(1.0)[0] == SENDERS_MAX


@pytest.mark.parametrize(
    ("waits_s", "expected"), [([0, 0.5, 1, 1.5], True), ([0, 0.2, 0.2], False), ([5], False), ([0.06] * 10, True)]
)
def test_a_few_long_waits_prove_an_overload_that_is_worth_a_referral(waits_s, expected):
    flow = Flow(ran_at=0.0)
    flow.queue_s.add(sum(waits_s), len(waits_s))
    assert is_overloaded(flow, 1.0) == expected
