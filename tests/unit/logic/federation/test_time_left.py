"""``agent.logic.federation.time_left``: what is told of the time that a job still needs, and when nothing is."""

from agent.logic.federation.state.events import Advanced
from agent.logic.federation.time_left import TimeLeft
from tests.unit.logic.federation.federated_site import value


def test_the_usual_length_of_the_last_rounds_tells_how_long_the_others_take() -> None:
    left = TimeLeft(None)
    left.moved(value(parameters=None), 0.0)
    left.moved(value(), 5.0)  # the first parameters are made
    assert left.left_s(10, 6.0) is None
    left.moved(value(round=1), 60.0)  # the trainers have started
    assert left.left_s(10, 60.0) is None
    for round_, at in ((2, 80.0), (3, 180.0), (4, 200.0)):  # one was held up
        left.moved(value(round=round_), at)
    assert left.left_s(10, 200.0) == 6 * 20.0
    assert left.left_s(10, 205.0) == 6 * 20.0 - 5.0
    assert left.left_s(10, 250.0) == 5 * 20.0
    assert left.left_s(10, 500.0) is None, "the round waits for something"
    assert left.left_s(5, 250.0) is None
    assert left.left_s(4, 205.0) is None


def test_a_long_first_round_tells_as_much_as_any_other() -> None:
    left = TimeLeft(None)
    left.moved(value(), 0.0)
    left.moved(value(round=1), 600.0)
    assert left.left_s(3, 600.0) == 1200.0


def test_the_first_round_is_judged_by_the_progress_of_the_trainer() -> None:
    left = TimeLeft(None)
    left.moved(value(), 0.0)
    for done, at in ((0.01, 1.0), (0.3, 2.0)):
        left.advanced(Advanced(1, done, 500, is_guess=True), at)
        assert left.left_s(2, at) is None
    left.advanced(Advanced(1, 0.1, 500), 4.0)
    assert left.left_s(2, 4.0) is None
    left.advanced(Advanced(1, 0.6, 500), 9.0)  # 5 s for half of the steps
    assert left.left_s(2, 9.0) == 4.0 + 10.0
    assert left.left_s(2, 10.0) == 3.0 + 10.0


def test_rounds_that_were_not_seen_from_their_start_tell_no_pace() -> None:
    late, again = TimeLeft(None), TimeLeft(value(round=4))
    for left in (late, again):
        left.moved(value(round=4), 50.0)
        left.moved(value(round=5), 51.0)
        assert left.left_s(9, 51.0) is None
        left.moved(value(round=7), 71.0)
        assert left.left_s(9, 71.0) == 20.0


def test_a_pause_is_no_part_of_a_round() -> None:
    left = TimeLeft(None)
    for round_ in range(3):
        left.moved(value(round=round_), 10.0 * round_)
    left.paused()
    left.moved(value(round=3), 5000.0)
    assert left.left_s(5, 5000.0) == 20.0
