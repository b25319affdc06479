"""Relayed connections in which a site of the first releases takes part."""

import asyncio

import pytest

from agent.drivers.mesh import legacy_relay
from agent.drivers.mesh.legacy_relay import COME_PATH, TO_PATH, WAIT_PATH
from agent.drivers.network.splice import SocketLink
from agent.foundation.errors import Unreachable
from agent.wire.mesh_calls import Done
from tests.unit.drivers.mesh.sites_apart import NOWHERE, Cluster
from tests.unit.virtual_time import until


@pytest.fixture
async def cluster(tmp_path):
    made = Cluster(tmp_path)
    yield made
    await made.stop()


async def wait_at(site, relay):
    site.tasks.append(asyncio.create_task(site.older.wait_at(relay.me)))
    await until(lambda: relay.older.is_waiting(site.me))


async def refusal(site, relay, path):
    with pytest.raises(Unreachable) as caught:
        await site.open_socket(relay.me, path)
    return caught.value.why


async def test_an_older_site_is_reached_where_it_waits(cluster):
    hub, office = await cluster.add("hub"), await cluster.add("office")
    old = await cluster.add("old", is_hidden=True)
    old.announce(features=0)
    await wait_at(old, hub)
    for caller in (office, hub):
        assert await caller.call(old) == (old.me, Done())
    assert (old.heard, hub.relayed) == ([office.me, hub.me], [])


async def test_an_older_relay_connects_two_new_sites(cluster):
    hub, one, other = [await cluster.add(name) for name in ("hub", "one", "other")]
    for site in (one, other):
        site.see(hub, features=0)
    one.see(other, endpoint=NOWHERE)
    await one.call(other)
    assert (other.heard, hub.relayed) == ([one.me], [])


async def test_an_older_callers_request_for_the_data_port_goes_to_the_gateway(cluster):
    hub, old = await cluster.add("hub"), await cluster.add("old")
    shop, adopted = await cluster.add("shop", is_hidden=True), asyncio.Queue()
    shop.older.adopt_data = lambda *given: adopted.put_nowait(given)
    await wait_at(shop, hub)
    link = SocketLink(await old.open_socket(hub.me, TO_PATH.format(site=shop.me.hex(), port="data")))
    await link.send(b"hello")
    connection, relay = await adopted.get()
    with connection:
        assert await asyncio.get_running_loop().sock_recv(connection, 100) == b"hello"
    assert relay == hub.me
    assert await link.receive() == b""
    await link.close()


async def test_it_refuses_wrong_requests_and_keeps_its_limits(cluster, monkeypatch):
    hub, one, other = await cluster.hub_and_shops(jurisdiction="FR")
    for path, why in (
        (TO_PATH.format(site=one.me.hex(), port="mesh"), "name another site"),
        (TO_PATH.format(site=other.me.hex(), port="22"), "mesh or data"),
        (TO_PATH.format(site="no-hex", port="mesh"), "id in hex"),
        (TO_PATH.format(site="07" * 32, port="mesh"), "not a live member"),
        (TO_PATH.format(site=other.me.hex(), port="mesh"), "may not relay"),
        (COME_PATH.format(number=1), "no caller waits"),
    ):
        assert why in await refusal(one, hub, path)
    monkeypatch.setattr(legacy_relay, "WAITING_MAX", 0)
    assert "too many members wait" in await refusal(one, hub, WAIT_PATH)


async def test_a_site_that_waits_and_does_not_come_is_given_up(cluster, monkeypatch):
    hub, one, other = await cluster.hub_and_shops()
    monkeypatch.setattr(legacy_relay, "DIRECT_TIMEOUT_S", 0.01)
    async with await other.open_socket(hub.me, WAIT_PATH):
        await until(lambda: hub.older.is_waiting(other.me))
        path = TO_PATH.format(site=other.me.hex(), port="mesh")
        assert await refusal(one, hub, path) == "no response in time"
