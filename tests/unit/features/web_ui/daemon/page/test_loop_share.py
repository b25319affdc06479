"""The page's share of the event loop."""

import pytest

from agent.features.web_ui.daemon.page.loop_share import COUNTED_S_MAX, PAUSE, WAIT_S_MAX, LoopShare
from agent.foundation.errors import Busy


def test_work_takes_a_tenth_of_the_loop() -> None:
    share, now, worked_s = LoopShare(), 0.0, 0.0
    while now < 60.0:
        now += share.take(now) + 0.005
        worked_s += 0.005
        share.spent(0.005, now)
    assert worked_s / now == pytest.approx(1 / (1 + PAUSE), rel=0.1)


def test_waiting_for_another_site_is_not_counted_as_work() -> None:
    share = LoopShare()
    share.take(0.0)
    share.spent(30.0, 30.0)
    assert share.take(30.0) == pytest.approx(PAUSE * COUNTED_S_MAX)


def test_a_flood_is_turned_away() -> None:
    share = LoopShare()
    while share.take(0.0) < WAIT_S_MAX - 0.01:
        pass
    for _ in range(4):
        share.spent(1.0, 0.0)
    with pytest.raises(Busy, match="too many requests"):
        share.take(0.0)
