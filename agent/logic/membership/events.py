"""Events and effects of the membership machine.

Effects are carried out in list order. None has to be durable before the next, because membership
makes no promises.
"""

from dataclasses import field
from typing import Literal

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import Woke
from agent.logic.membership.member import State
from agent.wire.catalog_documents import Document
from agent.wire.gossip import GossipMessage
from agent.wire.membership_records import Address, Endpoint, RolloutProgress, Served, Signed, SiteRecord


# --- events --------------------------------------------------------------------------------------
class GossipReceived(Struct):
    """An authenticated gossip packet came from ``sender``."""

    sender: SiteId
    message: GossipMessage
    waited_s: float = 0.0
    """How long it has waited at this machine to be read."""


class Introduced(Struct):
    """Statements that came with a join, a state sync or from the peer book; the signer knows their keys."""

    signed: tuple[Signed, ...]
    is_from_book: bool = False
    """They come from the peer book; the members they describe may be starting at this moment."""
    is_by_sync: bool = False
    """They come from a running sync; if this site started it, ``SyncEnded`` follows."""
    is_caller: bool = False
    """It is the record of a member that started a sync with this site. It is news to others even
    before this site has joined, because this site may be everybody's seed."""


class SendFailed(Struct):
    """The operating system refused to send to ``target`` (no route, no permission); not the target's fault."""

    target: SiteId


class PortRefused(Struct):
    """ICMP reports that nothing listens at ``target``'s port: its host is up, its process is not."""

    target: SiteId


class ProbeRequested(Struct):
    """Somebody waits for an answer from ``target``: probe it now and not when its turn comes."""

    target: SiteId


class LoopLagged(Struct):
    """This process was stalled for ``lag_s`` seconds, so missing answers prove nothing."""

    lag_s: float


class LocalChanged(Struct):
    """New values for this site's record and vitals; None means unchanged."""

    status: Literal["alive", "draining"] | None = None
    endpoint: Endpoint | None = None
    load: float | None = None
    capacity: float | None = None
    serving: tuple[Served, ...] | None = None
    catalog: bytes | None = None
    trials: tuple[RolloutProgress, ...] | None = None
    closed: int | None = None
    addresses: tuple[Address, ...] | None = None
    homes: tuple[SiteId, ...] | None = None
    sends_alerts: bool | None = None
    settings: bytes | None = None
    is_restarting: bool = False
    link_ms: int | None = None
    relay_in: tuple[str, ...] | None = None


class CatalogGrew(Struct):
    """The catalog or the trust log has news for other sites; it follows the ``LocalChanged`` with their digest."""

    documents: tuple[Document, ...] = ()
    """The new documents; empty if the trust log has changed."""


class LoadReceived(Struct):
    """A member told its load in a state sync."""

    site: SiteId
    load_percent: int


class SyncEnded(Struct):
    """A sync requested by ``SyncWith`` has ended, after its ``Introduced``."""

    target: SiteId
    succeeded: bool


class InventoryReceived(Struct):
    """A member's model list, which its record only names by digest."""

    site: SiteId
    packed: bytes
    is_its_own: bool
    """The member itself sent it."""


class Revoked(Struct):
    """These keys were revoked: remove their members."""

    sites: tuple[SiteId, ...]


class Refute(Struct):
    """Spread a record with a new incarnation, because members may hold one that a copy of this site has made."""


class Leave(Struct):
    """This site leaves for good: call ``step`` once, carry out the effects, then stop."""


SwimEvent = (
    GossipReceived
    | Introduced
    | SendFailed
    | PortRefused
    | ProbeRequested
    | LoopLagged
    | LocalChanged
    | CatalogGrew
    | LoadReceived
    | SyncEnded
    | InventoryReceived
    | Revoked
    | Refute
    | Leave
    | Woke
)


# --- effects -------------------------------------------------------------------------------------
class SendGossip(Struct):
    """Encrypt ``message`` for ``target`` and send it to ``endpoint``'s mesh port; it fits one packet."""

    target: SiteId
    endpoint: Endpoint
    message: GossipMessage


class MemberChanged(Struct):
    """A member is new (``before`` None) or changed state."""

    site: SiteId
    before: State | None
    after: State


class RecordChanged(Struct):
    """A newer record of ``site``, which may be this site."""

    site: SiteId
    record: SiteRecord
    has_moved: bool = False
    """Its address changed."""


class RememberPeer(Struct):
    """Store ``site`` in the peer book, because its address or boot epoch changed, or it left or returned."""

    site: SiteId
    signed: Signed


class RememberCoordinate(Struct):
    """Store this site's coordinate for the next start; at most once a minute."""

    coordinate: bytes


CATALOG_DIFFERS = "catalog differs"
"""Reason of a sync that is only needed for documents."""
VIEWS_DIFFER = "views differ"
"""Reason of a sync that brings what rumors have missed."""
PERIODIC = "periodic"


class SyncWith(Struct):
    """Run a state sync over TLS and report its end with ``SyncEnded``."""

    site: SiteId
    endpoint: Endpoint
    reason: str


class IsolationChanged(Struct):
    """Whether this site gets no answer from any member."""

    is_isolated: bool


class IdentityCloned(Struct):
    """A record signed with our key is newer than ours: a second copy runs, or our state is an old backup."""

    sequence: int
    record: SiteRecord | None = field(default=None, compare=False)


SwimEffect = (
    SendGossip
    | MemberChanged
    | RecordChanged
    | RememberPeer
    | RememberCoordinate
    | SyncWith
    | IsolationChanged
    | IdentityCloned
)
