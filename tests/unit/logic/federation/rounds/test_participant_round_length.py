"""For how long a site trains in a timed round."""

import pytest

from agent.logic.federation.state.events import AttemptEnded, Train, Trained
from agent.wire.training_work import Lease, Span, WorkTotals
from tests.unit.logic.federation.federated_site import digest, of, value
from tests.unit.logic.federation.rounds.test_participant import Bench


@pytest.mark.parametrize(("late_s", "seconds"), [(5, 100), (30, 70), (500, 10)])
def test_a_site_that_was_busy_with_the_round_before_finishes_with_the_others(late_s, seconds):
    bench = Bench(round_seconds=100.0)
    bench.around.held.add(digest("p1"))
    bench.participant.follow(value(), 0.0)
    bench.participant.follow(value(round=1, parameters=digest("p1"), totals=WorkTotals(steps=40)), 120.0)
    bench.participant.trained(Trained(1, digest("p0"), digest("u1"), 7, ()), 120.0 + late_s)
    trains = of(bench.outbox.take(), Train)
    assert [(train.round, train.step, train.seconds) for train in trains] == [(1, 0, 100), (2, 40, seconds)]


@pytest.mark.parametrize("shared_data", [b"", digest("index")])
def test_a_pause_does_not_shorten_the_round(shared_data):
    bench = Bench(round_seconds=100.0, shared_data=shared_data)
    participant = bench.participant
    participant.leases.take(Lease(1, (Span(0, 0, 0, 500),)), 1, 0.0)
    participant.follow(value(), 0.0)
    participant.is_paused = True
    participant.follow(value(), 10.0)
    participant.attempt_ended(AttemptEnded(1, "stopped"), 10.0)
    participant.is_paused = False
    participant.follow(value(), 1000.0)
    assert [train.seconds for train in of(bench.outbox.take(), Train)] == [100, 100]
