"""Connects the gossip socket with the site's keys, its machine and its homes."""

import asyncio
from collections.abc import Callable
from random import SystemRandom

from agent.drivers.mesh.gossip_transport import GossipSocket
from agent.drivers.mesh.home_relay_connections import HomeRelayConnections
from agent.drivers.system.cpu_starvation import cpu_wait_s
from agent.drivers.system.keystore import SiteKeys
from agent.foundation.ids import SiteId
from agent.logic.identity.gossip_encryption import COUNTER_START_MAX, Sealer
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.membership.events import GossipReceived, LoopLagged, PortRefused, SendFailed
from agent.logic.site.site import Site
from agent.logic.site.site_events_and_effects import SiteEvent


def gossip_socket(
    site: Site,
    keys: SiteKeys,
    identities: KnownIdentities,
    boot_epoch: int,
    homes: HomeRelayConnections,
    feed: Callable[[SiteEvent], None],
) -> GossipSocket:
    """The socket, not yet open; ``feed`` is not called before it is."""

    def epoch_of(target: SiteId) -> int:
        member = site.swim.members().get(target)
        return member.record.boot_epoch if member is not None else 0

    def feed_soon(event: SendFailed | PortRefused) -> None:
        # This is called while an effect is carried out, and ``step`` must not be called within itself.
        asyncio.get_running_loop().call_soon(feed, event)

    sealer = Sealer(
        keys.site,
        keys.gossip_private,
        boot_epoch,
        identities.gossip_key,
        epoch_of,
        identities.resolve,
        counter=SystemRandom().randrange(COUNTER_START_MAX),
    )
    gossip = GossipSocket(
        sealer,
        site.gossip_paths,
        heard=lambda sender, message, waited_s: feed(GossipReceived(sender, message, waited_s)),
        send_failed=lambda target: feed_soon(SendFailed(target)),
        port_refused=lambda target: feed_soon(PortRefused(target)),
    )
    site.gossip_paths.lagged(cpu_wait_s())  # after a slow start, members may be as slow
    gossip.on_behind = lambda lag_s: feed(LoopLagged(lag_s))
    gossip.to_link, homes.on_packet = homes.send, gossip.take_from_link
    return gossip
