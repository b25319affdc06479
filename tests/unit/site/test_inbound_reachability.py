"""A site learns from a majority of others whether it can be called."""

from dataclasses import dataclass, field
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.site import inbound_reachability as module
from agent.site.inbound_reachability import InboundReachability, closed_reason
from agent.site.site_events_and_effects import CallEnded, Then
from agent.wire.membership_records import Closed, Endpoint
from agent.wire.mesh_calls import Declined, DialBack, DialedBack

HERE = Endpoint("10.0.0.1", 7411, 7412)
BOTH = Closed.MESH | Closed.DATA


@dataclass
class World:
    members: int = 5
    told: list[Closed] = field(default_factory=list)
    asked: list[Then] = field(default_factory=list)
    is_metered: bool = False

    def __post_init__(self) -> None:
        members = {
            SiteId(bytes([n]) * 32): SimpleNamespace(
                site=SiteId(bytes([n]) * 32),
                state="alive",
                record=SimpleNamespace(endpoint=HERE, is_metered=False),
            )
            for n in range(self.members)
        }
        swim: Any = SimpleNamespace(members=lambda: members, is_metered=self.is_metered)
        self.inbound = InboundReachability(
            swim, Random(1), self.ask, lambda closed, _: self.told.append(closed)
        )
        self.inbound.ports_opened(0.0)

    def ask(self, _: SiteId | None, __: Endpoint, message: object, ___: float, then: Then) -> None:
        assert message == DialBack()
        self.asked.append(then)

    def round(self, now: float, *votes: Closed | None) -> None:
        """Everybody asked answers; None: an older version."""
        self.inbound.woke(now)
        asked, self.asked = self.asked, []
        assert len(asked) == len(votes)
        for then, vote in zip(asked, votes, strict=True):
            why = "no answer" if vote else ""
            reply = Declined("what?") if vote is None else DialedBack(int(vote), why)
            then(CallEnded(1, None, reply), now)


def test_before_its_ports_are_open_nobody_is_asked() -> None:
    inbound = InboundReachability(Any, Random(1), print, print)
    inbound.network_changed(0.0)
    assert inbound.wake_at() == NEVER


def test_what_most_find_is_told_and_taken_back() -> None:
    world = World()
    world.round(1.0, BOTH, BOTH, Closed(0))
    assert world.told == [BOTH]
    assert world.inbound.evidence == ("no answer", "no answer")
    again_at = world.inbound.wake_at()
    assert again_at == 1.0 + module.CLOSED_PAUSE_S
    world.round(again_at, Closed(0), Closed(0), Closed(0))
    assert world.told == [BOTH, Closed(0)]
    assert world.inbound.evidence == ()
    assert world.inbound.wake_at() > again_at + module.CLOSED_PAUSE_S


def test_one_site_whose_own_link_is_cut_does_not_decide() -> None:
    world = World()
    world.round(1.0, BOTH, Closed(0), Closed(0))
    world.round(200.0, BOTH, Closed(0), None)
    assert world.told == []


def test_of_two_sites_the_other_one_decides() -> None:
    world = World(members=1)
    world.round(1.0, Closed.DATA)
    assert world.told == [Closed.DATA]


def test_no_answer_changes_nothing() -> None:
    world = World()
    world.round(1.0, BOTH, BOTH, BOTH)
    world.round(20.0, None, None, None)
    assert world.inbound.closed == BOTH


def test_a_site_that_was_reached_often_is_checked_less_often_until_its_network_changes():
    world, now = World(), module.SOON_S
    for _ in range(module.SETTLED_CHECKS):
        assert world.inbound.wake_at() - now <= 1.2 * module.OPEN_PAUSE_S
        now = world.inbound.wake_at()
        world.round(now, Closed(0), Closed(0), Closed(0))
    assert world.inbound.wake_at() - now > 4 * module.OPEN_PAUSE_S
    now = world.inbound.wake_at()
    world.round(now, BOTH)  # one is asked
    assert world.told == []
    assert world.inbound.wake_at() == now
    world.round(now, BOTH, BOTH, Closed(0))
    assert world.told == [BOTH]


def test_a_change_of_network_ends_the_long_pauses():
    world, now = World(), module.SOON_S
    for _ in range(module.SETTLED_CHECKS):
        now = world.inbound.wake_at()
        world.round(now, Closed(0), Closed(0), Closed(0))
    world.inbound.network_changed(now)
    now = world.inbound.wake_at()
    world.round(now, Closed(0), Closed(0), Closed(0))
    assert world.inbound.wake_at() - now <= 1.2 * module.OPEN_PAUSE_S


def test_over_a_metered_link_others_are_asked_a_few_times_a_day():
    world = World(is_metered=True)
    world.round(module.SOON_S, Closed(0), Closed(0), Closed(0))
    assert world.inbound.wake_at() > 4 * 3600


def test_a_changed_network_is_looked_at_soon() -> None:
    world = World()
    world.round(1.0, Closed(0), Closed(0), Closed(0))
    world.inbound.network_changed(10.0)
    assert world.inbound.wake_at() == 10.0 + module.SOON_S


def test_a_wrong_clock_closes_a_site_whatever_its_ports_do() -> None:
    world = World()
    world.inbound.set_clock_wrong(is_wrong=True, now=0.0)
    world.inbound.set_clock_wrong(is_wrong=True, now=1.0)
    world.round(1.0, Closed(0), Closed(0), Closed(0))
    assert world.told == [Closed.CLOCK]
    world.inbound.set_clock_wrong(is_wrong=False, now=2.0)
    assert world.told == [Closed.CLOCK, Closed(0)]


@pytest.mark.parametrize(
    ("closed", "words"),
    [
        (0, ""),
        (BOTH, "other sites cannot connect to its TCP port 7411 and 7412"),
        (Closed.CLOCK, "its clock or its certificate is wrong"),
        (128, "it says that others cannot call it"),
    ],
)
def test_the_reason_names_what_to_mend(closed: int, words: str) -> None:
    assert closed_reason(closed, HERE) == words
