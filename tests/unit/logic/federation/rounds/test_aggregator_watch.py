from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.rounds.aggregator_watch import (
    HELD_LEAST_S,
    NO_CHANGE,
    PAUSE,
    WATCH_HOLD_S,
    AggregatorWatch,
    Watchers,
)
from agent.logic.federation.state.events import SendReply
from agent.logic.federation.state.job_register_transitions import JobValue
from agent.wire.mesh_calls import Declined, Done, Reply, Watch
from tests.unit.logic.federation.federated_site import BERT, asked, job, new_outbox, of, value


class Bench:
    def __init__(self) -> None:
        self.outbox = new_outbox()
        self.value: JobValue | None = value()
        self.pauses: list[float] = []
        self.doubts: list[int] = []
        self.resigned = 0
        self.watching = AggregatorWatch(
            job(),
            self.outbox,
            lambda: self.value,
            lambda _, pause: self.pauses.append(pause),
            lambda _, doubts: self.doubts.append(doubts),
            self._on_resigned,
        )

    def _on_resigned(self, now: float) -> None:  # noqa: ARG002
        self.resigned += 1

    def watch(self) -> list[int]:
        assert self.value is not None
        self.watching.watch(self.value, 0.0)
        return [ask.call for ask in asked(self.outbox.take(), Watch)]

    def answer(self, reply: Reply | None, now: float = 0.0) -> None:
        (call,) = self.watch()
        self.outbox.replied(call, reply, now)


def test_an_aggregator_is_watched_once() -> None:
    bench = Bench()
    assert len(bench.watch()) == 1
    assert bench.watch() == []


def test_news_is_looked_at_once_and_the_same_news_after_a_pause() -> None:
    bench = Bench()
    bench.answer(Done())
    bench.answer(Done())
    assert bench.pauses[0] == 0.0
    assert bench.pauses[1] > 0.0
    bench.value = value(round=1)
    bench.answer(Done())
    assert bench.pauses[2] == 0.0


def test_pauses_double_while_nothing_works_and_end_at_a_bound() -> None:
    bench = Bench()
    for _ in range(12):
        bench.answer(None)
    assert bench.pauses[:3] == [0.1, 1.0, 2.0]
    assert bench.pauses[-1] == PAUSE.max_s
    assert bench.doubts[:3] == [1, 2, 3]


def test_a_held_watch_that_found_no_change_is_renewed_without_a_read() -> None:
    bench = Bench()
    bench.answer(Declined(NO_CHANGE), WATCH_HOLD_S)
    assert bench.pauses == []
    assert len(asked(bench.outbox.take(), Watch)) == 1


def test_a_watch_that_is_answered_at_once_is_renewed_after_pauses_that_double() -> None:
    """An aggregator with as many watchers as it may have, or one that is wrong."""
    bench = Bench()
    for _ in range(12):
        bench.answer(Declined(NO_CHANGE), HELD_LEAST_S / 2)
    assert bench.pauses[:3] == [PAUSE.first_s, 2 * PAUSE.first_s, 4 * PAUSE.first_s]
    assert bench.pauses[-1] == PAUSE.max_s
    assert bench.doubts == []


def test_a_resignation_is_no_doubt() -> None:
    bench = Bench()
    bench.answer(Declined("resigned: out of memory"))
    assert bench.resigned == 1
    assert bench.doubts == []


def test_an_answer_about_an_epoch_that_is_over_changes_nothing() -> None:
    bench = Bench()
    (call,) = bench.watch()
    bench.value = value(epoch=2, aggregator=BERT)
    (newer,) = bench.watch()
    bench.outbox.replied(call, None, 0.0)
    assert (bench.pauses, bench.doubts) == ([], [])
    assert bench.watch() == []
    bench.outbox.replied(newer, None, 0.0)
    assert bench.doubts == [1]


def test_watchers_are_answered_when_something_changes_or_after_a_while() -> None:
    outbox = new_outbox()
    watchers = Watchers(outbox)
    watchers.hold(1, 0.0)
    watchers.hold(2, 5.0)
    assert watchers.wake_at() == WATCH_HOLD_S
    watchers.woke(WATCH_HOLD_S)
    assert of(outbox.take(), SendReply) == [SendReply(1, Declined(NO_CHANGE))]
    watchers.answer(Done())
    assert of(outbox.take(), SendReply) == [SendReply(2, Done())]
    assert watchers.wake_at() == NEVER
