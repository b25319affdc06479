"""Each cause is told once, and once when it is over, by one site."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from agent.features.alerts.logic.alerts import (
    ALERTS_MAX,
    DAY_S,
    ELSEWHERE,
    MESH,
    SETTLE_S,
    Alerts,
    Cause,
    gone,
    senders,
)
from agent.foundation.ids import SiteId

DISK, CLOCK = (Cause("disk", "the disk fills up", "free some"), Cause("clock", "it is wrong", "set it"))
PARIS, ROME = SiteId(b"p" * 32), SiteId(b"r" * 32)
SITES = (gone(PARIS, "paris"), gone(ROME, "rome"))


class Operator:
    """Gets what one site tells, which looks every ten seconds."""

    def __init__(self, stored=(), after_s=60.0, now=0.0, *, is_first=True):
        self.alerts, self.now, self.is_first = Alerts(stored, after_s, now), now, is_first
        self.told: list[tuple[str, bool]] = []

    def wait(self, seconds: float, *causes: Cause) -> list[tuple[str, bool]]:
        """What is told while these causes are there."""
        self.told = []
        for _ in range(int(seconds // 10)):
            self.now += 10
            self.alerts.observe(causes, self.now)
            due = self.alerts.due(self.now, is_first=self.is_first)
            changed = self.alerts.tell(due, 1e9 + self.now)
            self.told += [(alert.cause.key, alert.is_open) for alert in changed]
        return self.told


def test_a_cause_is_told_once_and_once_when_it_is_over() -> None:
    site = Operator(now=-SETTLE_S)
    assert site.wait(60, DISK) == []
    assert site.wait(10, DISK, CLOCK) == [("disk", True)]
    assert site.wait(50, DISK, CLOCK) == []
    assert site.wait(3600, DISK, CLOCK) == [("clock", True)]
    assert site.wait(60, CLOCK) == []
    assert site.wait(3600, CLOCK) == [("disk", False)]


def test_short_causes_and_short_pauses_are_not_told() -> None:
    site = Operator(now=-SETTLE_S)
    assert [site.wait(50, DISK) + site.wait(10) for _ in range(20)] == [[]] * 20
    assert site.wait(70, DISK) == [("disk", True)]
    assert [site.wait(50) + site.wait(10, DISK) for _ in range(20)] == [[]] * 20


def test_what_comes_and_goes_causes_fewer_and_fewer_messages() -> None:
    site = Operator(now=-SETTLE_S)
    told = [site.wait(120, DISK) + site.wait(120) for _ in range(100)]
    assert sum(map(len, told)) == 3  # the second time it has to stay away for two minutes
    assert site.wait(3600) == [("disk", False)]
    assert site.wait(2 * DAY_S) == []
    assert site.alerts.told == ()
    assert site.wait(80, DISK) + site.wait(80) == [("disk", True), ("disk", False)]


def test_after_a_restart_nothing_is_told_twice_and_nothing_is_lost() -> None:
    former = Operator()
    former.wait(100, DISK)
    former.wait(30, DISK, CLOCK)
    site = Operator(former.alerts.told, now=1000.0)
    assert site.wait(30) == []
    assert site.wait(100, CLOCK, DISK) == [("clock", True)]
    site = Operator(site.alerts.told, now=2000.0)
    assert site.wait(SETTLE_S) == [], "it may not know yet"
    assert sorted(site.wait(120)) == [("clock", False), ("disk", False)]


def test_sites_that_are_gone_together_share_a_message() -> None:
    site = Operator()
    site.wait(30, gone(PARIS, "paris"))
    assert site.wait(40, gone(PARIS, "paris"), gone(ROME, "rome")) == [(PARIS.hex(), True), (ROME.hex(), True)]
    site = Operator()
    site.wait(60, gone(PARIS, "paris"))
    assert site.wait(10, gone(PARIS, "paris"), gone(ROME, "rome")) == [(PARIS.hex(), True)]


def test_only_the_first_site_tells_of_others_and_the_next_one_goes_on() -> None:
    first, second = Operator(), Operator(is_first=False)
    first.now = second.now = SETTLE_S
    assert first.wait(100, gone(PARIS, "paris"))
    assert second.wait(100, gone(PARIS, "paris"), DISK) == [("disk", True)]
    second.alerts.learn(first.alerts.shared(), SITES, 1e9 + second.now)
    second.is_first = True  # the first one is gone, too
    assert second.wait(100, gone(PARIS, "paris"), gone(ROME, "rome"), DISK) == [(ROME.hex(), True)]
    assert second.wait(100, gone(ROME, "rome"), DISK) == [(PARIS.hex(), False)]
    first.alerts.learn(second.alerts.shared(), SITES, 1e9 + second.now)
    first.now = second.now
    assert first.wait(100, gone(ROME, "rome")) == []


@pytest.mark.parametrize(
    "told",
    [
        {"disk": [True, 1.0]},
        {"00" * 32: [True, 1.0]},
        {PARIS.hex(): [True, 1e12]},
        {PARIS.hex(): [True, float("nan")]},
        {PARIS.hex(): ["yes", 1.0]},
        {PARIS.hex(): None},
    ],
)
def test_nonsense_of_other_sites_is_ignored(told: Any) -> None:
    site = Operator()
    site.alerts.learn(told, (*SITES, DISK), 1e9)
    assert site.alerts.told == ()


def test_a_thousand_causes_are_remembered() -> None:
    many = [Cause(str(number), "x", "") for number in range(ALERTS_MAX + 5)]
    site = Operator(now=-SETTLE_S)
    assert len(site.wait(200, *many)) == ALERTS_MAX
    assert len(site.wait(200, *many[10:])) == 10 + 5


def test_those_that_send_alerts_come_in_the_same_order_everywhere() -> None:
    def member(site: SiteId, state: str = "alive", *, sends: bool = True) -> Any:
        return SimpleNamespace(site=site, state=state, record=SimpleNamespace(sends_alerts=sends))

    assert senders([member(ROME), member(PARIS)]) == [PARIS, ROME]
    assert senders([member(ROME, sends=False), member(PARIS, "dead")]) == []


def test_the_next_site_learns_that_a_cause_is_over_which_it_sees_no_longer() -> None:
    fork = Cause("trust log fork", "it has a fork", "mend it", MESH)
    first, second = Operator(now=-SETTLE_S), Operator(now=-SETTLE_S, is_first=False)
    for causes in ([fork], []):
        assert first.wait(600, *causes) == [(fork.key, bool(causes))]
        second.wait(600, *causes)
        second.alerts.learn(first.alerts.shared(), causes, 1e9 + second.now)
    second.is_first = True  # the first one restarts
    assert second.wait(600) == []


def test_a_cause_is_not_over_because_another_site_would_tell_it_now() -> None:
    site, covered = Operator(now=-SETTLE_S), replace(DISK, group=ELSEWHERE)
    assert site.wait(600, covered) == []
    assert site.wait(600, DISK) == [("disk", True)]
    assert site.wait(600, covered) == []
    assert site.wait(600) == [("disk", False)]


def test_the_second_site_tells_that_the_first_is_back():
    alerts = Alerts((), 60, -SETTLE_S)
    alerts.tell(SITES, 0)
    alerts.observe((), 0)
    assert alerts.due(60, is_first=False, deputy_of=PARIS) == [SITES[0]]
    assert alerts.due(60, is_first=False) == []
