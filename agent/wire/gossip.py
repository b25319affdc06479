"""Gossip messages; ``agent.logic.identity.gossip_encryption`` encrypts them."""

from typing import Annotated

from agent.foundation.frozen_struct import Struct
from agent.wire.catalog_documents import Document
from agent.wire.membership_records import Counter, PackedCoordinate, Signed, Site, Vitals
from agent.wire.messagepack_codec import AtMost, Range, Tagged, omitted

Rumors = Annotated[tuple[Signed, ...], AtMost(16)]


class Ping(Struct):
    """Asks whether the receiver is alive (SWIM section 3.1); ``rumors`` are piggybacked (section 4.1)."""

    number: Counter
    rumors: Rumors = ()
    is_place_wanted: bool = omitted(False)
    """The sender does not know the receiver's coordinate; the ack should contain it."""
    check: Annotated[int, Range(0, 2**32 - 1)] | None = omitted(None)
    """CRC-32 of the sender's two digests (``Vitals``); None: an older version."""


class Ack(Struct):
    """Answers the ping ``number``; ``subject`` is the probed site, another one after a PingRequest."""

    number: Counter
    subject: Site
    rumors: Rumors = ()
    coordinate: PackedCoordinate = omitted(b"")
    """The sender's coordinate, if it was asked for or differs from its record. Empty if ``subject`` is
    another site."""
    vitals: Vitals | None = omitted(None)
    """Left out if the sender is idle and has the digests of the ping's ``check``, or if ``subject`` is another site."""
    waited_ms: Counter = omitted(0)
    """How long the ping waited at the sender's machine before it was read. Not sent before 0.5."""


class Nack(Struct):
    """The sender got the PingRequest but has no ack from the subject yet (Lifeguard section 4.1)."""

    number: Counter
    rumors: Rumors = ()


class PingRequest(Struct):
    """Asks the receiver to probe ``subject`` (SWIM section 3.1, ping-req)."""

    number: Counter
    subject: Site
    rumors: Rumors = ()


class Gossip(Struct):
    """Rumors only, sent when there is news between probes."""

    rumors: Rumors = ()


class CatalogChange(Struct):
    """The sender's catalog or trust log has just changed."""

    vitals: Vitals
    documents: Annotated[tuple[Document, ...], AtMost(16)] = ()
    """The new documents; empty if the change does not fit into a packet, and must be fetched by a state sync."""
    rumors: Rumors = ()


GossipMessage = Ping | Ack | Nack | PingRequest | Gossip | CatalogChange
GOSSIP = Tagged({1: Ping, 2: Ack, 3: Nack, 4: PingRequest, 5: Gossip, 6: CatalogChange})
