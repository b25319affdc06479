"""What a relay refuses, and its limits."""

import asyncio

import pytest

from agent.drivers.mesh.dialer import ASK_PATH, COME_PATH, PUNCH_PATH, TO_PATH
from agent.drivers.mesh.home_relay_connections import HOME_PATH
from agent.drivers.network.tls_detach import Declined
from agent.foundation.errors import Unreachable
from agent.wire.membership_records import Feature
from tests.unit.drivers.mesh.sites_apart import Cluster
from tests.unit.virtual_time import until


@pytest.fixture
async def cluster(tmp_path):
    made = Cluster(tmp_path)
    yield made
    await made.stop()


async def ask(site, relay, path):
    made = await site.dialer.connect_directly(relay.me)
    await site.dialer._detach(made, relay.me, path)
    return made.socket


async def test_it_connects_to_other_members_only(cluster):
    hub, one, _ = await cluster.hub_and_shops()
    for path, why in (
        (TO_PATH.format(site=one.me.hex()), "name another site"),
        (TO_PATH.format(site="00"), "id in hex"),
        (TO_PATH.format(site="07" * 32), "not a live member"),
        (ASK_PATH.format(site="07" * 32, number=1, caller=one.me.hex()), "no relay client here"),
        (PUNCH_PATH.format(site="07" * 32), "no relay client here"),
        (COME_PATH.format(number=1), "no caller waits"),
        (COME_PATH.format(number="x"), "no caller waits"),
    ):
        with pytest.raises(Declined, match=why):
            await ask(one, hub, path)


async def test_only_the_site_that_was_asked_may_call_back(cluster):
    hub, one, other = await cluster.hub_and_shops()
    asked = asyncio.Queue()
    other.homes.on_call_back = lambda _, message: asked.put_nowait(message)
    calling = asyncio.create_task(hub.dialer.call_back(other.me, hub.me))
    path = COME_PATH.format(number=(await asked.get()).number)
    with pytest.raises(Declined, match="no caller waits"):
        await ask(one, hub, path)
    with await ask(other, hub, path) as here, await calling as there:
        here.send(b"hello")
        assert await asyncio.get_running_loop().sock_recv(there, 100) == b"hello"


async def test_one_caller_gets_a_quarter_of_the_connections(cluster):
    hub, one, other = await cluster.hub_and_shops(connections_max=8)
    to_one, to_other = (TO_PATH.format(site=site.me.hex()) for site in (one, other))
    with await ask(one, hub, to_other), await ask(one, hub, to_other):
        with pytest.raises(Declined, match="at most 8 connections, and 2 for one site"):
            await ask(one, hub, to_other)
        (await ask(other, hub, to_one)).close()
    await until(lambda: not hub.places.in_use)
    (await ask(one, hub, to_other)).close()


async def test_a_full_home_says_so_but_takes_a_guest_that_reconnects(cluster):
    hub, one, _ = await cluster.hub_and_shops()
    hub.homes.guests_max = 2
    third = await cluster.add("third", is_hidden=True)
    with pytest.raises(Unreachable, match=r"home relay of 2 sites, the most that its \[relay\] sites_max allows"):
        await third.move_in(hub)
    await one.move_in(hub)


async def test_a_site_that_does_not_relay_says_so(cluster):
    hub, one, other = await cluster.hub_and_shops()
    hub.announce(features=int(Feature.ONE_PORT))
    with pytest.raises(Unreachable, match=r"\[relay\] is not enabled"):
        await one.open_socket(hub.me, HOME_PATH)
    with pytest.raises(Declined, match=r"\[relay\] is not enabled"):
        await ask(one, hub, TO_PATH.format(site=other.me.hex()))


async def test_a_revoked_site_is_refused_and_loses_its_home(cluster):
    hub, one, other = await cluster.hub_and_shops()
    cluster.revoked.add(one.me)
    with pytest.raises(Declined, match="is revoked"):
        await ask(one, hub, TO_PATH.format(site=other.me.hex()))
    hub.server.close_refused()
    await until(lambda: set(hub.homes.guests) == {other.me})
