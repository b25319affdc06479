"""When a broker that pauses between messages has sent its whole backlog."""

import pytest

from agent.features.streams.logic.backlog_pace import BacklogPace


def find_end(arrivals):
    """Return the first time, from 1 s on, at which the backlog counts as complete."""
    pace, left = BacklogPace(0.0), sorted(arrivals)
    for tick in range(20, 2000):
        while left and left[0] <= tick / 20:
            pace.note(left.pop(0))
        if not pace.may_go_on(tick / 20):
            return tick / 20
    return None


@pytest.mark.parametrize(
    "arrivals",
    [
        pytest.param([number / 10 for number in range(1, 101)], id="evenly"),
        pytest.param([number // 10 for number in range(100)], id="ten at once"),
        pytest.param([number / 10 for number in range(100)] + [number / 4 for number in range(20)], id="among new"),
    ],
)
def test_a_backlog_at_ten_a_second_ends_soon_after_its_last_message(arrivals):
    assert max(arrivals) < find_end(arrivals) <= max(arrivals) + 1.5


@pytest.mark.parametrize(
    "arrivals",
    [
        pytest.param([], id="none"),
        pytest.param([number / 2 for number in range(100)], id="slow topic"),
        pytest.param([number / 100 for number in range(1000)], id="busy topic"),
        pytest.param([0.05] * 30 + [number / 10 for number in range(100)], id="after a burst"),
    ],
)
def test_new_messages_do_not_prolong_a_backlog(arrivals):
    assert find_end(arrivals) == 1
