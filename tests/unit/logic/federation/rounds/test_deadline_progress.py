"""``agent.logic.federation.rounds.deadline``: whether a round waits for sites that still train."""

from agent.foundation.ids import SiteId
from agent.logic.federation.rounds.deadline import ASK_EVERY_S, ASKED_MAX, WAIT_S_MAX, TrainingProgress
from agent.logic.training.trainer_messages import SILENCE_S_MIN
from tests.unit.logic.federation.federated_site import ANNA, BERT, CARL


def test_those_that_are_late_are_asked_now_and_then_and_never_a_crowd() -> None:
    training_progress = TrainingProgress(60.0)
    assert training_progress.to_ask([ANNA, BERT], 10.0) == [ANNA, BERT]
    assert training_progress.to_ask([ANNA, CARL], 11.0) == [CARL]
    assert training_progress.to_ask([ANNA], 10.0 + ASK_EVERY_S) == [ANNA]
    crowd = [SiteId(number.to_bytes(32, "big")) for number in range(ASKED_MAX + 1)]
    assert training_progress.to_ask(crowd, 99.0) == []


def test_only_those_that_get_on_and_have_more_than_is_counted_are_worth_it() -> None:
    training_progress = TrainingProgress(1.0)
    assert not training_progress.have_most([ANNA, BERT], 0, 0.0, 1.0), "nobody has said anything"
    training_progress.reported(ANNA, 60, 0.5, 10.0)
    training_progress.reported(BERT, 50, 0.5, 10.0)
    assert training_progress.have_most([ANNA, BERT], 100, 0.0, 11.0)
    assert not training_progress.have_most([ANNA], 100, 0.0, 11.0)
    training_progress.reported(ANNA, 60, 0.5, 60.0)  # it has not moved
    training_progress.reported(BERT, 50, 0.6, 60.0)
    assert not training_progress.have_most([ANNA, BERT], 100, 0.0, 11.0 + SILENCE_S_MIN)
    assert not training_progress.have_most([ANNA, BERT], 0, 0.0, WAIT_S_MAX)


def test_another_round_begins_anew() -> None:
    training_progress = TrainingProgress(1.0)
    training_progress.reported(ANNA, 60, 0.5, 10.0)
    training_progress.open()
    assert training_progress.of(ANNA) is None
