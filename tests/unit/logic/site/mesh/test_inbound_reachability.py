"""A site learns from a majority of others whether it can be called."""

from dataclasses import dataclass, field
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.site.mesh import inbound_reachability as module
from agent.logic.site.mesh.inbound_reachability import InboundReachability, closed_reason, unreachable_reason
from agent.logic.site.site_events_and_effects import CallEnded, Then
from agent.wire.membership_records import Endpoint, InboundBlock, SiteRecord
from agent.wire.mesh_calls import Declined, DialBack, DialedBack
from tests.unit.logic.membership.hubs_and_shops import hub, members, shop
from tests.unit.logic.membership.mesh_of_statements import site

HERE = Endpoint("10.0.0.1", 7411, 7412)
BOTH = InboundBlock.MESH | InboundBlock.DATA


@dataclass
class World:
    members: int = 5
    told: list[InboundBlock] = field(default_factory=list)
    asked: list[Then] = field(default_factory=list)
    is_metered: bool = False
    own: SiteRecord = field(default_factory=lambda: hub("me"))
    links: set[SiteId] = field(default_factory=set)
    public: tuple[str, ...] = ()
    """Names of the members at public addresses; members are named 0, 1 and so on."""

    def __post_init__(self) -> None:
        self.known = members(*(hub(str(number)) for number in range(self.members)))
        self.sites_asked: list[SiteId] = []
        swim: Any = SimpleNamespace(members=lambda: self.known, is_metered=self.is_metered, record=self.own)
        self.inbound = InboundReachability(
            swim,
            Random(1),
            self.ask,
            lambda closed, _: self.told.append(closed),
            lambda site_id: site_id in map(site, self.public),
            self.links,
        )
        self.inbound.ports_opened(0.0)

    def ask(self, who: SiteId, _: Endpoint, message: object, __: float, then: Then) -> None:
        self.sites_asked.append(who)
        assert message == DialBack()
        self.asked.append(then)

    def round(self, now: float, *votes: InboundBlock | None) -> None:
        """Everybody asked answers; None: an older version."""
        self.inbound.woke(now)
        asked, self.asked = self.asked, []
        assert len(asked) == len(votes)
        for then, vote in zip(asked, votes, strict=True):
            why = "no answer" if vote else ""
            reply = Declined("what?") if vote is None else DialedBack(int(vote), why)
            then(CallEnded(1, None, reply), now)


def test_before_its_ports_are_open_nobody_is_asked() -> None:
    inbound = InboundReachability(SimpleNamespace(record=hub("me")), Random(1), print, print)
    inbound.network_changed(0.0)
    assert inbound.wake_at() == NEVER


def test_what_most_find_is_told_and_taken_back() -> None:
    world = World()
    world.round(1.0, BOTH, BOTH, InboundBlock(0))
    assert world.told == [BOTH]
    assert world.inbound.evidence == ("no answer", "no answer")
    again_at = world.inbound.wake_at()
    assert again_at - 1.0 == pytest.approx(module.CLOSED_PAUSE_S, rel=0.2)
    world.round(again_at, InboundBlock(0))  # one is asked, and the others when it finds something new
    world.round(again_at, InboundBlock(0), InboundBlock(0), InboundBlock(0))
    assert world.told == [BOTH, InboundBlock(0)]
    assert world.inbound.evidence == ()
    assert world.inbound.wake_at() > again_at + module.CLOSED_PAUSE_S


def test_one_site_whose_own_link_is_cut_does_not_decide() -> None:
    world = World()
    world.round(1.0, BOTH, InboundBlock(0), InboundBlock(0))
    world.round(200.0, BOTH)
    world.round(200.0, BOTH, InboundBlock(0), None)
    assert world.told == []


def test_of_two_sites_the_other_one_decides() -> None:
    world = World(members=1)
    world.round(1.0, InboundBlock.DATA)
    assert world.told == [InboundBlock.DATA]


def test_no_answer_changes_nothing() -> None:
    world = World()
    world.round(1.0, BOTH, BOTH, BOTH)
    world.round(20.0, None)
    assert world.inbound.closed == BOTH


def test_a_site_that_was_reached_often_is_checked_less_often_until_its_network_changes():
    world, now = World(), module.SOON_S
    world.round(now, InboundBlock(0), InboundBlock(0), InboundBlock(0))
    assert world.inbound.wake_at() - now <= 1.2 * module.OPEN_PAUSE_S
    while (now := world.inbound.wake_at()) < 3600:
        world.round(now, InboundBlock(0))
    assert 15 <= len(world.sites_asked) <= 22
    now = world.inbound.wake_at()
    world.round(now, BOTH)  # one is asked
    assert world.told == []
    assert world.inbound.wake_at() == now
    world.round(now, BOTH, BOTH, InboundBlock(0))
    assert world.told == [BOTH]


def test_a_change_of_network_ends_the_long_pauses():
    world, now = World(), module.SOON_S
    world.round(now, InboundBlock(0), InboundBlock(0), InboundBlock(0))
    for _ in range(10):
        now = world.inbound.wake_at()
        world.round(now, InboundBlock(0))
    world.inbound.network_changed(now)
    now = world.inbound.wake_at()
    world.round(now, InboundBlock(0), InboundBlock(0), InboundBlock(0))
    assert world.inbound.wake_at() - now <= 1.2 * module.OPEN_PAUSE_S


def test_sites_that_are_too_busy_to_check_are_asked_ever_more_slowly():
    world = World()
    while (now := world.inbound.wake_at()) < 600:
        world.round(now, None, None, None)
    assert len(world.sites_asked) <= 3 * 11


def test_a_site_that_was_short_of_cpu_does_not_believe_that_its_port_is_closed():
    world = World()
    world.inbound.woke(1.0)
    world.inbound.lagged(3.0)
    world.round(5.0, BOTH, BOTH, BOTH)
    assert world.told == []
    world.round(world.inbound.wake_at(), BOTH, BOTH, BOTH)
    assert world.told == [BOTH]


def test_many_sites_do_not_ask_their_only_hub_at_once():
    world = World(members=500, own=shop("me"), public=("0",))
    assert 2 * module.SOON_S < world.inbound.wake_at() < 60


def test_over_a_metered_link_others_are_asked_a_few_times_a_day():
    world = World(is_metered=True)
    world.round(module.SOON_S, InboundBlock(0), InboundBlock(0), InboundBlock(0))
    assert world.inbound.wake_at() > 4 * 3600


def test_a_changed_network_is_looked_at_soon() -> None:
    world = World()
    world.round(1.0, InboundBlock(0), InboundBlock(0), InboundBlock(0))
    world.inbound.network_changed(10.0)
    assert world.inbound.wake_at() == 10.0 + module.SOON_S


def test_a_wrong_clock_closes_a_site_whatever_its_ports_do() -> None:
    world = World()
    world.inbound.set_clock_wrong(is_wrong=True, now=0.0)
    world.inbound.set_clock_wrong(is_wrong=True, now=1.0)
    world.round(1.0, InboundBlock(0), InboundBlock(0), InboundBlock(0))
    assert world.told == [InboundBlock.CLOCK]
    world.inbound.set_clock_wrong(is_wrong=False, now=2.0)
    assert world.told == [InboundBlock.CLOCK, InboundBlock(0)]


@pytest.mark.parametrize(
    ("closed", "words"),
    [
        (0, ""),
        (BOTH, "other sites cannot connect to its TCP port 7411 and 7412"),
        (InboundBlock.CLOCK, "its clock or its certificate is wrong"),
        (128, "it says that others cannot call it"),
    ],
)
def test_the_reason_names_what_to_mend(closed: int, words: str) -> None:
    assert closed_reason(closed, HERE) == words


def test_a_site_with_private_addresses_presumes_that_public_members_cannot_call_it():
    world = World(own=shop("me", closed=0), public=("0",))
    world.inbound.members_changed(0.0)
    assert world.told == [BOTH]
    world.round(1.0, InboundBlock(0))
    world.inbound.members_changed(2.0)
    assert world.told == [BOTH, InboundBlock(0)]
    assert world.sites_asked == [site("0")]


@pytest.mark.parametrize(("own", "public"), [(shop("me", closed=0), ()), (hub("me"), ("0",))])
def test_nothing_is_presumed_within_one_lan_or_at_a_public_address(own, public):
    world = World(own=own, public=public)
    world.inbound.members_changed(0.0)
    assert world.told == []


def test_what_neighbours_find_holds_only_until_the_hub_is_back():
    world = World(own=shop("me", closed=0), public=("0",))
    world.round(1.0, BOTH)
    world.known.update(members(hub("0"), **{"0": "dead"}))
    world.round(20.0, InboundBlock(0))
    world.round(20.0, InboundBlock(0), InboundBlock(0), InboundBlock(0))
    world.inbound.members_changed(21.0)
    assert world.told == [BOTH, InboundBlock(0)]
    world.known.update(members(hub("0")))
    world.inbound.members_changed(22.0)
    assert world.told == [BOTH, InboundBlock(0), BOTH]
    assert world.inbound.wake_at() == 22.0 + module.SOON_S


@pytest.mark.parametrize("is_metered", [False, True])
def test_a_site_that_has_nobody_to_ask_looks_again_soon(is_metered):
    world = World(members=0, is_metered=is_metered)
    world.round(1.0)
    assert world.inbound.wake_at() == 1.0 + module.CLOSED_PAUSE_S


def test_no_timer_is_due_while_answers_are_awaited():
    world = World()
    world.inbound.woke(1.0)
    world.inbound.network_changed(1.0)
    assert world.inbound.wake_at() == NEVER


def test_a_site_that_does_not_listen_asks_nobody():
    world = World(own=shop("me", closed=int(module.NOT_LISTENING)))
    assert world.inbound.wake_at() == NEVER
    assert world.inbound.closed == module.NOT_LISTENING


def test_a_hidden_site_is_unreachable_only_without_a_home():
    assert unreachable_reason(shop("s", "a")) == ""
    assert unreachable_reason(shop("s")).endswith("7411 and 7412, and it has no home relay")


def test_a_hidden_member_at_a_public_address_does_not_overrule_the_neighbours():
    world = World(own=shop("me", closed=0), public=("0",))
    world.known.update(members(hub("0", closed=int(BOTH))))
    world.round(1.0, InboundBlock(0), InboundBlock(0), InboundBlock(0))
    world.inbound.members_changed(2.0)
    assert world.told == []


def test_a_hub_with_guests_stays_callable_if_its_only_witness_lacks_its_ip_version() -> None:
    world = World(members=1, links={site("shop")})
    world.round(1.0, BOTH)
    assert world.told == [InboundBlock.DATA]
    world.links.clear()
    world.round(100.0, BOTH)
    assert world.told[-1] == BOTH
