from math import nan

import pytest

from agent.logic.training.round_assignment import NO_ASSIGNMENT, RoundAssignment, checked_work
from agent.logic.training.trainer_messages import AttemptFailed, TrainRequest
from agent.wire.training_work import Span, Work

GIVEN = RoundAssignment((Span(0, 4, 10, 5), Span(0, 2, 0, 8)), seconds=100.0)


def test_a_beginning_of_the_given_samples_may_be_used() -> None:
    GIVEN.check_used((Span(0, 4, 10, 5), Span(0, 2, 0, 1)))
    GIVEN.check_used(GIVEN.spans)
    NO_ASSIGNMENT.check_used(())


@pytest.mark.parametrize(
    ("assigned", "used"),
    [
        (GIVEN, ()),
        (GIVEN, (Span(0, 2, 0, 8),)),
        (GIVEN, (Span(0, 4, 10, 4), Span(0, 2, 0, 1))),
        (GIVEN, (Span(0, 4, 10, 5), Span(0, 2, 0, 9))),
        (GIVEN, (Span(1, 4, 10, 5),)),
        (NO_ASSIGNMENT, (Span(0, 0, 0, 1),)),
    ],
)
def test_any_other_report_fails_the_attempt(assigned, used) -> None:
    with pytest.raises(AttemptFailed, match="samples"):
        assigned.check_used(used)


@pytest.mark.parametrize(("waited_s", "seconds"), [(0, 100), (30, 70), (500, 25)])
def test_a_wait_for_shards_shortens_a_timed_round(waited_s, seconds) -> None:
    assert GIVEN.added_to(TrainRequest(1, 0, "update"), waited_s).seconds == seconds
    assert NO_ASSIGNMENT.added_to(TrainRequest(1, 0, "update"), waited_s).seconds == 0


def test_a_loss_that_is_not_finite_is_dropped() -> None:
    assert checked_work(Work(8, "samples", 1, 1.0, nan)) == Work(8, "samples", 1, 1.0)
    assert checked_work(Work(8, "samples", 1, 1.0, 2.5)).loss == 2.5
