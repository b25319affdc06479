"""A site that cannot reach a living aggregator asks others before it takes over."""

from agent.logic.federation.rounds.aggregator_takeover import CANNOT_AGGREGATE, NOT_REACHED, TakeoverRequests
from agent.logic.federation.state.effect_queue import JobEnv
from agent.wire.mesh_calls import Declined, Done, Reply, TakeOver
from tests.unit.logic.federation.federated_site import (
    ANNA,
    BERT,
    CARL,
    ME,
    Around,
    asked,
    job,
    new_outbox,
    site_id,
    value,
)

DORA = site_id("dora")
ORDER = (ME, ANNA, BERT, CARL, DORA)


class Bench:
    def __init__(self) -> None:
        self.outbox, self.around = new_outbox(), Around(ANNA, BERT, CARL, DORA)
        self.requests = TakeoverRequests(JobEnv(job(), ME, self.outbox, self.around), lambda: 2.0)
        self.taken: list[bool] = []

    def ask(self, epoch: int = 1) -> None:
        self.requests.ask(value(aggregator=ANNA, epoch=epoch), ORDER, 0.0, lambda taken, _: self.taken.append(taken))

    def answer(self, reply: Reply | None) -> bytes:
        """Answer the one question that was asked; who was asked."""
        (question,) = asked(self.outbox.take(), TakeOver)
        self.outbox.replied(question.call, reply, 0.0)
        return question.site


def test_the_first_other_site_that_agrees_takes_over() -> None:
    bench = Bench()
    bench.ask()
    assert bench.answer(Done()) == BERT
    assert bench.taken == [True]


def test_a_site_that_does_not_answer_or_cannot_is_no_last_word() -> None:
    bench = Bench()
    bench.ask()
    assert bench.answer(None) == BERT
    assert bench.answer(Declined(CANNOT_AGGREGATE)) == CARL
    assert bench.answer(Done()) == DORA
    assert bench.taken == [True]


def test_the_aggregator_is_gone_if_another_site_does_not_reach_it_either() -> None:
    bench = Bench()
    bench.ask()
    bench.answer(Declined(NOT_REACHED))
    assert bench.taken == [False]


def test_sites_that_cannot_be_called_or_may_not_hold_the_job_are_not_asked() -> None:
    bench = Bench()
    bench.around.uncallable, bench.around.outlaws = {BERT}, {CARL}
    bench.ask()
    assert bench.answer(None) == DORA
    assert bench.taken == [False]


def test_each_site_is_asked_once_in_an_epoch() -> None:
    bench = Bench()
    bench.ask()
    assert [bench.answer(None) for _ in range(3)] == [BERT, CARL, DORA]
    assert bench.taken == [False]
    bench.ask()
    assert not bench.outbox.take()
    assert bench.taken == [False, False]
    bench.ask(epoch=2)
    assert bench.answer(Done()) == BERT


def test_nobody_else_is_asked_once_the_question_is_withdrawn() -> None:
    bench = Bench()
    bench.ask()
    bench.requests.withdraw()
    assert bench.answer(None) == BERT
    assert not bench.outbox.take()
    assert bench.taken == []
