"""Discovery, greetings and changed addresses at whole sites."""

from dataclasses import replace
from typing import Any

import pytest

from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import Woke
from agent.logic.site.mesh.membership_discovery_and_sync import PAGES_MAX
from agent.logic.site.mesh.peer_candidate_addresses import TIMEOUT_S, UNTRUSTED_TIMEOUT_S
from agent.logic.site.site_events_and_effects import Ask, CallEnded, Discovered, NetworkChanged
from agent.logic.site.unreachable_reason_codes import UnreachableReason
from agent.wire.membership_records import Endpoint
from agent.wire.mesh_calls import SyncReply, SyncRequest
from tests.unit.logic.site.sites_of_one_cluster import World

NOWHERE = Endpoint("10.77.0.1", 7411, 7412)
NEW = Endpoint("10.88.0.1", 7411, 7412)


@pytest.fixture
def world() -> World:
    return World()


def asked(effects: object) -> list[Ask]:
    assert isinstance(effects, list)
    return [effect for effect in effects if isinstance(effect, Ask)]


def test_an_announcement_is_greeted_at_once_with_little_patience_and_a_seed_with_more(world: World) -> None:
    site, now = world.add().site, world.now
    told = Discovered(NOWHERE, "mdns", SiteId(b"\7" * 32), NOWHERE.host, 1)
    (ask,) = asked(site.step(told, now))
    assert (ask.site, ask.endpoint, ask.timeout_s) == (None, NOWHERE, UNTRUSTED_TIMEOUT_S)
    assert asked(site.step(told, now)) == [], "it says nothing new"
    (ask,) = asked(site.step(Discovered(NEW, "seed"), now))
    assert ask.timeout_s == TIMEOUT_S


def test_what_came_of_a_greeting_is_kept_with_its_cause(world: World) -> None:
    site, now = world.add().site, world.now
    (ask,) = asked(site.step(Discovered(NOWHERE, "seed"), now))
    site.step(CallEnded(ask.call, None, None, "no route to host", UnreachableReason.NO_ROUTE), now)
    hint = next(known for known in site.discovery.hints if known.endpoint == NOWHERE)
    assert (hint.cause, hint.detail) == (UnreachableReason.NO_ROUTE, "no route to host")


def test_a_changed_network_is_told_and_what_failed_is_tried_again_at_once(world: World) -> None:
    site, now = world.add().site, world.now
    (ask,) = asked(site.step(Discovered(NOWHERE, "seed"), now))
    for _ in range(6):
        site.step(CallEnded(ask.call, None, None, "no route to host", UnreachableReason.NO_ROUTE), now)
        now = max(now, site.discovery.wake_at())
        (ask,) = asked(site.step(NetworkChanged(site.swim.record.endpoint), now))
    site.step(CallEnded(ask.call, None, None, "no route to host", UnreachableReason.NO_ROUTE), now)
    (ask,) = asked(site.step(NetworkChanged(NEW), now))
    assert ask.endpoint == NOWHERE
    assert site.swim.record.endpoint == NEW


def test_every_call_to_a_member_is_remembered_for_the_way_to_it(world: World) -> None:
    one, other = world.add(), world.add("FR")
    world.meet(one, other)
    world.run(1)
    called = one.site.reachability.last_call(other.site.me)
    assert called is not None
    assert called.cause is UnreachableReason.ANSWERED


@pytest.mark.parametrize("has_members", [True, False])
def test_a_member_that_always_has_more_is_not_asked_for_ever(
    world: World, monkeypatch: pytest.MonkeyPatch, *, has_members: bool
) -> None:
    """Whether by a lie, or because it has what this site refuses (expired passports, say)."""
    one, other = world.add(), world.add()
    honest = other.site.state_sync.answer

    def more(*asked: Any) -> SyncReply:
        reply = honest(*asked)
        return replace(reply, members=reply.members if has_members else (), has_more=True)

    monkeypatch.setattr(other.site.state_sync, "answer", more)
    world.meet(one, other)
    world.run(0.5)
    asked = [ask for ask in one.asked if isinstance(ask.message, SyncRequest)]
    assert 1 <= len(asked) <= PAGES_MAX + 2


def test_a_call_to_a_member_that_has_restarted_meanwhile_says_nothing_about_its_port(world: World) -> None:
    one, other = world.fleet("DE", "FR")
    world.run(5)
    one.site._members.sync_with(other.site.me)
    (ask,) = asked(one.site.step(Woke(), world.now))
    world.meet(world.add(again=other), one)
    world.run(5)
    world.feed(one, CallEnded(ask.call, None, None, "no answer", UnreachableReason.TIMED_OUT))
    assert one.site.reachability.fault(one.site.swim.members()[other.site.me], world.now) is None


@pytest.mark.parametrize("ends_later", [False, True])
@pytest.mark.parametrize("outage", ["isolation", "no address"])
def test_a_call_during_an_outage_of_this_site_says_nothing_about_the_members_port(world, outage, ends_later):
    one, other = world.fleet("DE", "FR")
    world.run(5)
    site = one.site

    def failing_call():
        site._members.sync_with(other.site.me)
        ask = asked(site.step(Woke(), world.now))[-1]
        return CallEnded(ask.call, None, None, "no answer", UnreachableReason.TIMED_OUT)

    def fault():
        return site.reachability.fault(site.swim.members()[other.site.me], world.now)

    failed = failing_call()
    if not ends_later:
        site.step(failed, world.now)
    if outage == "isolation":
        site._members._isolation_changed(world.now, is_isolated=False)
    else:
        site.step(NetworkChanged(NEW), world.now)
    if ends_later:
        site.step(failed, world.now)
    assert fault() is None
    site.step(failing_call(), world.now)
    assert fault() is UnreachableReason.TLS_BLOCKED
