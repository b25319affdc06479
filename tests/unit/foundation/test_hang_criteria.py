"""A process without progress hangs; one that is slow, debugged or short of CPU time does not."""

import pytest

from agent.foundation.hang_criteria import IDLE_LOOKS, STOPPED, STOPPED_LOOKS, Condition, Liveness


def looks(liveness: Liveness, condition: Condition, most: int = 10_000) -> int:
    """How many looks it takes until the process hangs; ``most`` if it does not."""
    return next((count for count in range(1, most) if liveness.look(condition)), most)


def test_a_stopped_process_hangs_after_some_looks_and_says_why() -> None:
    liveness = Liveness()
    assert looks(liveness, "stopped") == STOPPED_LOOKS
    assert liveness.look("stopped") == STOPPED


def test_a_process_that_does_nothing_and_answers_nothing_hangs() -> None:
    assert looks(Liveness(), "idle") == IDLE_LOOKS


def test_work_without_an_answer_is_no_hang_for_long() -> None:
    assert looks(Liveness(working_looks=900), "working") == 900


def test_a_process_in_a_debugger_never_hangs() -> None:
    assert looks(Liveness(), "traced") == 10_000


@pytest.mark.parametrize("condition", ["idle", "stopped", "working"])
def test_an_answer_starts_the_count_anew(condition: Condition) -> None:
    liveness = Liveness(working_looks=5)
    for _ in range(100):
        assert not liveness.look(condition)
        assert not liveness.look(condition)
        liveness.answered()


def test_a_little_work_now_and_then_is_progress() -> None:
    liveness = Liveness()
    for _ in range(10):
        assert not any(liveness.look("idle") for _ in range(IDLE_LOOKS - 1))
        assert not liveness.look("working")


def test_time_spent_waiting_for_a_processor_does_not_count_but_a_spin_still_ends() -> None:
    def starved_looks(waited_s: float) -> int:
        liveness = Liveness(working_looks=60)
        return next(n for n in range(1, 10_000) if liveness.look("working", waited_s))

    assert [starved_looks(waited_s) for waited_s in (0.0, 0.75, 1.0)] == [60, 240, 600]
