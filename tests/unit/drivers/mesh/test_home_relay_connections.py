"""Gossip packets on the connection between a hidden site and its home."""

import asyncio

from agent.drivers.system.clock import wall_s
from tests.unit.drivers.mesh.sites_apart import Cluster
from tests.unit.virtual_time import block_until, until


async def test_a_busy_home_and_a_busy_guest_learn_how_long_a_packet_has_waited(tmp_path):
    cluster, waits_s = Cluster(tmp_path), []
    try:
        hub, shop, _ = await cluster.hub_and_shops()
        for sender, receiver in ((hub, shop), (shop, hub)):
            receiver.homes.on_packet = lambda _site, _packet, waited_s: waits_s.append(waited_s)
            sender.homes.send(receiver.me, b"packet")
            await asyncio.sleep(0)  # the writer's turn
            sent_at = wall_s()
            block_until(lambda sent_at=sent_at: wall_s() > sent_at + 0.1)
            await until(lambda: waits_s)
            assert waits_s.pop() > 0.05
    finally:
        await cluster.stop()
