"""Sites that cannot be called are found before a request waits for them, and found again when they recover."""

from dataclasses import replace
from random import Random

import pytest

from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.routing import health_check_schedule as module
from agent.logic.routing.health_check_schedule import HealthCheckSchedule
from agent.wire.gateway_control_messages import RemoteSite


def remote(number: int, rtt_ms: float = 1.0, closed: str = "") -> RemoteSite:
    return RemoteSite(
        SiteId(bytes([number]) * 32),
        f"s{number}",
        "eu",
        "edge",
        "DE",
        f"h{number}",
        7412,
        "alive",
        False,
        rtt_ms,
        0.0,
        (),
        closed=closed,
    )


ONE, TWO = remote(1), remote(2, rtt_ms=9.0)


class Checks(HealthCheckSchedule):
    def __init__(self) -> None:
        self.members: dict[SiteId, RemoteSite] = {}
        super().__init__(self.members, Random(1))

    def set_sites(self, sites: tuple[RemoteSite, ...], now_s: float) -> None:
        for site in self.members.keys() - {remote.site for remote in sites}:
            del self.members[site]
            self.forget(site)
        self.members.update((remote.site, remote) for remote in sites)
        for remote in sites:
            self.changed(remote, now_s)


def made(*sites: RemoteSite) -> Checks:
    checks = Checks()
    checks.set_sites(sites, 0.0)
    return checks


def test_alone_nothing_is_due() -> None:
    assert made().wake_at() == NEVER
    assert made().due(100.0) == []


def test_new_sites_are_checked_in_turn_and_the_nearest_first() -> None:
    checks = made(TWO, ONE)
    assert checks.due(0.0) == [ONE]
    assert checks.due(0.0) == [], "one at a time"
    checks.reached(ONE, 0.1)
    assert checks.due(1.0) == [TWO]
    checks.reached(TWO, 1.1)
    assert checks.due(1.0 + 2 * module.ROUTINE_S) == [ONE]


@pytest.mark.parametrize(("sites", "a_minute"), [(3, 12), (8, 1)])
def test_many_sites_are_checked_less_often_as_each_check_needs_a_handshake(sites, a_minute):
    checks = made(*(remote(number) for number in range(1, sites + 1)))
    found, now_s = [], 0.0
    while now_s < 660.0:
        for other in checks.due(now_s):
            checks.reached(other, now_s)
            found.append(now_s)
        now_s += 0.1
    assert len([at for at in found if at >= 60]) / 10 == pytest.approx(a_minute, rel=0.2)


def test_a_site_on_a_metered_link_is_checked_once_and_then_a_few_times_a_day():
    costly = replace(ONE, is_metered=True)
    checks = made(costly)
    assert checks.due(0.0) == [costly]
    checks.reached(costly, 0.1)
    assert not any(checks.due(float(now)) for now in range(10, 7200, 10))
    assert checks.due(module.METERED_S + 1.0) == [costly]


def test_a_site_that_does_not_answer_is_no_candidate_until_it_does() -> None:
    checks = made(ONE, TWO)
    checks.reached(ONE, 0.0)
    checks.connect_failed(ONE, 1.0)
    assert checks.obstacle(checks.members[ONE.site]) == "", "one request that failed is no proof"
    assert checks.due(1.0) == [ONE]
    checks.failed(ONE, "no answer", 4.0)
    assert checks.findings() == {ONE.site: "no answer"}
    looked, now_s = 0, 4.0
    while now_s < 64.0:
        now_s += 0.1
        if ONE in checks.due(now_s):
            looked += 1
            checks.failed(ONE, "no answer", now_s)
    assert 6 <= looked <= 14, "with growing pauses, and none longer than RETRY_S_MAX"
    checks.reached(ONE, now_s)
    assert checks.findings() == {}


def test_what_a_site_says_of_itself_holds_until_this_one_has_called_it() -> None:
    closed = replace(ONE, closed="TCP 7412 is closed")
    checks = made(closed, TWO)
    assert checks.obstacle(checks.members[ONE.site]) == "TCP 7412 is closed"
    assert checks.due(0.0) == [closed], "at once, before sites of which nothing is said"
    checks.reached(ONE, 0.1)
    assert checks.obstacle(checks.members[ONE.site]) == "", "it is in the same network as this site"
    checks.set_sites((ONE, TWO), 1.0)
    checks.set_sites((closed, TWO), 2.0)
    assert checks.obstacle(checks.members[ONE.site]) == "TCP 7412 is closed"


def test_a_check_says_nothing_of_a_site_that_has_answered_a_request_since_it_began() -> None:
    checks = made(ONE)
    assert checks.due(0.0) == [ONE]
    checks.reached(ONE, 1.0)
    checks.failed(ONE, "no answer", 3.0)
    assert checks.obstacle(checks.members[ONE.site]) == ""


def test_a_new_address_is_another_way() -> None:
    checks = made(ONE)
    assert checks.due(0.0) == [ONE]
    checks.failed(ONE, "no route", 0.0)
    assert checks.obstacle(checks.members[ONE.site]) == "no route"
    checks.set_sites((replace(ONE, host="elsewhere"),), 1.0)
    assert checks.obstacle(checks.members[ONE.site]) == ""
    checks.failed(ONE, "late news of the old address", 1.5)
    assert checks.obstacle(checks.members[ONE.site]) == ""
    checks.set_sites((), 2.0)
    checks.failed(ONE, "late news of a site that has left", 3.0)
    assert checks.findings() == {}


def test_many_sites_in_trouble_are_checked_some_at_a_time() -> None:
    checks = made(*(remote(number, closed="closed") for number in range(1, 30)))
    for site in checks.members:
        checks.use(site, 0.0)
    assert len(checks.due(0.0)) == module.URGENT_MAX
    assert checks.due(0.0) == []


def test_in_a_large_cluster_only_sites_in_use_are_checked() -> None:
    checks = made(*(remote(number, closed="closed" * (number % 2)) for number in range(1, 200)))
    assert checks.wake_at() == NEVER
    checks.use(remote(2).site, 0.0)
    checked = {}
    for now_s in range(int(2 * module.USED_S)):
        for other in checks.due(now_s):
            checks.reached(other, now_s)
            checked[other.name] = now_s
    assert checked.keys() == {"s2"}
    assert module.USED_S / 2 < checked["s2"] <= module.USED_S


@pytest.mark.parametrize("ends_late", [False, True])
def test_a_check_from_before_a_site_had_a_home_does_not_count(ends_late) -> None:
    checks, housed = made(ONE), replace(ONE, homes=(TWO.site,))
    assert checks.due(1.0) == [ONE]
    if not ends_late:
        checks.failed(ONE, "no route", 1.0)
    checks.set_sites((housed,), 2.0)
    if ends_late:
        checks.failed(ONE, "no route", 3.0)
    assert checks.findings() == {}
    assert checks.due(4.0) == [housed]


def test_distant_site_is_checked_often_only_while_requests_want_it() -> None:
    distant = replace(ONE, is_distant=True)
    checks = made(distant)
    assert checks.due(1.0) == [distant]
    checks.reached(distant, 1.0)
    assert checks.due(1000.0) == []
    checks.use(distant.site, 1010.0)
    assert checks.due(1010.0) == [distant]
