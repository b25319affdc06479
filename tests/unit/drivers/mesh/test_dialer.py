"""Connections to sites that cannot be called, over real TLS on loopback."""

import asyncio
import socket
from dataclasses import replace

import pytest

from agent.drivers.network.connection_pool import Target
from agent.drivers.network.tls_detach import Declined
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import Unreachable
from agent.logic.site.mesh import connection_planning
from agent.logic.site.mesh.connection_planning import DIRECT, ConnectionPath
from agent.wire.membership_records import Address, Endpoint
from agent.wire.mesh_calls import Done
from tests.unit.drivers.mesh.sites_apart import HIDDEN, NOWHERE, Cluster
from tests.unit.virtual_time import until


@pytest.fixture
async def cluster(tmp_path):
    made = Cluster(tmp_path)
    yield made
    await made.stop()


@pytest.fixture(autouse=True)
def no_trials(request, monkeypatch):
    if "trial" not in request.node.name:
        monkeypatch.setattr(connection_planning.ConnectionPlanner, "may_try_unrelayed", lambda *_: False)


async def test_a_home_calls_its_guest_over_a_reversed_connection(cluster):
    hub, shop, _ = await cluster.hub_and_shops()
    assert await hub.call(shop) == (shop.me, Done())
    assert shop.heard == [hub.me]
    assert hub.planner.way_in_use(shop.me) == ConnectionPath("reversed", hub.me)


async def test_a_callable_site_is_called_back_and_no_third_site_carries_data(cluster):
    hub, shop, _ = await cluster.hub_and_shops()
    office = await cluster.add("office")
    await office.call(shop)
    assert (shop.heard, hub.relayed) == ([office.me], [])


async def test_two_hidden_sites_are_relayed_with_their_own_tls(cluster):
    hub, one, other = await cluster.hub_and_shops()
    for _ in range(3):
        assert await one.call(other) == (other.me, Done())
    assert (other.heard, hub.heard) == ([one.me] * 3, [])
    assert hub.relayed == [(one.me, other.me)], "one connection serves all calls"


async def test_a_hidden_site_that_cannot_call_back_is_relayed(cluster):
    hub, shop, _ = await cluster.hub_and_shops()
    office = await cluster.add("office")
    shop.see(office, endpoint=NOWHERE)
    await office.call(shop)
    assert hub.relayed == [(office.me, shop.me)]


async def test_the_second_home_is_used_when_the_first_is_gone(cluster):
    hub, one, other = await cluster.hub_and_shops()
    second = await cluster.add("second")
    await other.move_in(second)
    await hub.stop()
    await one.call(other)
    assert second.relayed == [(one.me, other.me)]


async def test_a_neighbour_with_the_same_private_address_is_not_taken_for_the_site(cluster):
    hub, one, other = await cluster.hub_and_shops()
    neighbour = await cluster.add("neighbour")
    one.see(other, endpoint=neighbour.record.endpoint)
    assert await one.call(other) == (other.me, Done())
    assert (neighbour.heard, hub.relayed) == ([], [(one.me, other.me)])


async def test_hidden_sites_in_one_network_call_each_other_directly(cluster):
    hub, one, _ = await cluster.hub_and_shops()
    till = await cluster.add("till")
    till.announce(closed=HIDDEN)
    await till.move_in(hub)
    await one.call(till)
    assert (one.planner.way_in_use(till.me), hub.relayed) == (DIRECT, [])


async def test_a_callable_site_is_relayed_only_for_calls_that_may_take_a_detour(cluster):
    hub, one, other = [await cluster.add(name) for name in ("hub", "one", "other")]
    one.see(other, endpoint=NOWHERE)
    with pytest.raises(Unreachable, match=r"127\.0\.0\.1:1 does not respond"):
        await one.call(other, may_detour=False)
    await one.call(other)
    assert hub.relayed == [(one.me, other.me)]


async def test_the_direct_failure_is_reported_if_no_relay_reaches_the_site(cluster):
    _, one, other = [await cluster.add(name) for name in ("hub", "one", "other")]
    other.announce(endpoint=NOWHERE)
    with pytest.raises(Unreachable) as caught:
        await one.call(other)
    assert caught.value.cause == "port refused"


async def test_no_relay_is_asked_when_a_port_that_was_open_refuses(cluster, monkeypatch):
    hub, one, other = [await cluster.add(name) for name in ("hub", "one", "other")]
    await one.call(other)
    await other.stop()
    await until(lambda: not one.client._pool.is_connected_to(other.me))
    monkeypatch.setattr(hub.places, "take", lambda *_: pytest.fail("the relay is asked"))
    with pytest.raises(Unreachable) as caught:
        await one.call(other)
    assert caught.value.cause == "port refused"


async def test_a_relay_cannot_put_another_site_in_the_place_of_the_target(cluster, monkeypatch):
    hub, one, other = await cluster.hub_and_shops()
    third, dial_for = await cluster.add("third"), hub.dialer.dial_for
    monkeypatch.setattr(hub.dialer, "dial_for", lambda caller, _: dial_for(caller, third.me))
    with pytest.raises(Unreachable, match="another site"):
        await one.call(other)
    assert third.heard == []


async def test_requests_for_the_gateway_reach_it_with_their_relay(cluster):
    hub, one, other = await cluster.hub_and_shops()
    for caller, target in ((one, other), (one, hub)):
        with pytest.raises(Unreachable):  # the test's gateway only notes the connection
            await caller.client.get_blob_part(target.me, target.record.endpoint, "/blobs", 100)
    assert {relay for relay, _ in other.for_gateway} == {hub.me}
    assert set(hub.for_gateway) == {(None, False)}


async def test_a_revocation_ends_a_relayed_connection(cluster):
    _, one, other = await cluster.hub_and_shops()
    await one.call(other)
    cluster.revoked.add(other.me)
    assert one.client.close_refused() == 1


async def test_announced_names_are_resolved_and_sent_in_the_handshake(cluster):
    hub, shop = await cluster.add("hub"), await cluster.add("shop", is_hidden=True)
    port, names = hub.record.endpoint.mesh_port, []
    addresses = Address("no..name", port), Address("localhost", port)
    hub.announce(endpoint=Endpoint("127.0.0.9", 1, 1), addresses=addresses)
    hub.server._context.sni_callback = lambda _, name, __: names.append(name)
    await shop.call(hub)
    assert names == ["localhost"]


async def test_after_a_trial_hole_punching_replaces_the_relay(cluster, monkeypatch):
    """Loopback refuses a SYN that comes first, so the two connects are made to cross."""
    hub, one, other = await cluster.hub_and_shops()
    aimed, ends = [], []

    async def punch(made, _site, address):
        aimed.append((Address(*made.socket.getsockname()), address))
        ends[:] = ends or connection_pair()
        return ends.pop()

    for site in (one, other):
        monkeypatch.setattr(site.dialer, "_punch", punch)
    await one.call(other)
    await until(lambda: one.planner.is_unrelayed(other.me))
    assert aimed[0] == aimed[1][::-1], "each aims at the port from which the other has called the home"
    one.client.retire_relayed(one.planner.is_unrelayed)
    await one.call(other)  # the last one through the relay
    await one.call(other)
    assert len(aimed) == 4
    assert hub.relayed == [(one.me, other.me)]


async def test_after_a_trial_a_reversed_connection_replaces_the_relay(cluster):
    hub, shop, _ = await cluster.hub_and_shops()
    office = await cluster.add("office")
    office.planner.worked(shop.me, ConnectionPath("relayed", hub.me), monotonic_s())
    await office.call(shop)
    assert hub.relayed == [(office.me, shop.me)]
    async with asyncio.timeout(20):
        await until(lambda: office.planner.way_in_use(shop.me) == ConnectionPath("reversed", hub.me))


def connection_pair():
    ends = socket.socketpair()
    for end in ends:
        end.setblocking(False)
    return list(ends)


# --- residency -----------------------------------------------------------------------------------
async def test_a_foreign_hub_relays_only_if_both_sites_allow_it(cluster):
    hub, one, other = await cluster.hub_and_shops(jurisdiction="FR")
    await hub.call(one)  # a reversed connection passes no third site
    with pytest.raises(Unreachable, match=r'set \[network\] relay_in = \["DE"\] at one and other'):
        await one.call(other)
    one.announce(relay_in=("DE",))
    with pytest.raises(Unreachable, match=r'relay_in = \["DE"\] at other'):
        await one.call(other)
    other.announce(relay_in=("de",))
    await one.call(other)
    assert hub.relayed == [(one.me, other.me)]


async def test_the_relay_refuses_what_a_caller_should_not_have_asked(cluster):
    hub, one, other = await cluster.hub_and_shops(jurisdiction="FR")
    one.announce(relay_in=("DE",))
    one.see(other, relay_in=("DE",))
    with pytest.raises(Unreachable, match="through hub: hub is in DE and may not relay"):
        await one.call(other)
    assert hub.relayed == []


@pytest.mark.parametrize("is_hidden", [True, False])
async def test_the_target_refuses_what_caller_and_relay_allow(cluster, monkeypatch, is_hidden):
    monkeypatch.setattr("agent.drivers.mesh.dialer.DETOUR_TIMEOUT_S", 1.0)
    hub, one, _ = await cluster.hub_and_shops(jurisdiction="FR")
    target = await cluster.add("target", is_hidden=is_hidden, jurisdiction="FR")
    if is_hidden:
        await target.move_in(hub)
    one.announce(relay_in=("DE",))
    hub.see(target, relay_in=("DE",))
    one.see(target, relay_in=("DE",), endpoint=NOWHERE)
    with pytest.raises(Unreachable):
        await one.call(target)
    assert (target.heard, hub.relayed) == ([], [])


async def test_a_relay_connects_to_no_local_address_for_a_member(cluster):
    hub, one, other = [await cluster.add(name) for name in ("hub", "one", "other")]
    hub.record = replace(hub.record, endpoint=Endpoint("203.0.113.1", 7411, 7412))
    port = other.record.endpoint.mesh_port
    for host in ("127.0.0.1", "localhost", "::ffff:127.0.0.1", "0.0.0.0"):
        hub.see(other, addresses=(Address(host, port),))
        with pytest.raises(Declined, match="is a local address"):
            await one.dialer._relayed(Target(other.me), hub.me)
    assert hub.relayed == []
