"""Gossip encryption: each packet is encrypted and authenticated between exactly two sites.

``open`` returns a body only if a known, unrevoked site sealed it for the current boot of this site,
and returns it once. All other bytes raise ``Malformed`` and get no reply.

::

    packet  = version (1) | sender short id (8) | boot epoch (4) | counter (8) | ciphertext | tag (16)
    key     = HKDF-SHA256(X25519(mine, theirs), info = "atoll gossip 1" | sender id | receiver id)
    nonce   = boot epoch | counter
    AAD     = the 21 bytes above | receiver id | receiver's boot epoch, as the sender knows it

- A nonce is never used twice: the boot epoch is on disk before the first packet, and all receivers
  share one counter, so that it never starts again.
- The order of the ids in ``info`` gives the direction, so a packet sent back to its sender does not
  open.
- The receiver's boot epoch in the AAD prevents replays after the receiver has restarted. A sender
  learns the current epoch from any packet that the receiver sends.
- For each sender, the highest boot epoch and a window of 1,024 counters prevent replays (RFC 4303
  3.4.3, in one integer). They only change when a packet has been authenticated.
- Cheap checks come first: length, version, known sender, replay, then AES-GCM.

A packet that a home forwards stays encrypted for its receiver. Each site on the way puts a header
before it that only the next one accepts, so that strangers cannot have packets forwarded::

    0x80 + sites so far (1) | own short id (8) | receiver's short id (8) | tag (12) | packet
    tag = HMAC-SHA256(HKDF(the same secret, info = "atoll forward 1" | lower id | higher id), the rest)

Gossip has no forward secrecy, because it only carries signed statements and no secrets. Data uses
TLS.
"""

import hmac
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from agent.foundation.errors import Malformed, NotFound, UsageError
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId, short
from agent.wire.limits import MEMBERS_MAX, PACKET_BYTES_MAX, PROTOCOL_VERSION

SHORT_ID_BYTES = 8
HEADER_BYTES = 1 + SHORT_ID_BYTES + 4 + 8
TAG_BYTES = 16
OVERHEAD_BYTES = HEADER_BYTES + TAG_BYTES
BODY_BYTES_MAX = PACKET_BYTES_MAX - OVERHEAD_BYTES
"""Largest gossip message: 1,163 bytes."""
REPLAY_WINDOW = 1024
"""All receivers share the counters, so this covers about 30 s at 33 packets a second."""
LINKS_MAX = MEMBERS_MAX
"""Derived keys and replay windows kept, about 0.5 KiB for each member."""
COUNTER_MAX = 2**64 - 1
COUNTER_START_MAX = 2**63

FORWARDED = 0x80
FORWARD_TAG_BYTES = 12
FORWARD_BYTES = 1 + 2 * SHORT_ID_BYTES + FORWARD_TAG_BYTES
"""Size of the header for forwarding. With this header, a packet still fits the smallest MTU of IPv6."""
FORWARDS_MAX = 3
"""Sites that may pass a packet on: its sender, the sender's home and the receiver's."""

_INFO, _FORWARD_INFO = b"atoll gossip 1", b"atoll forward 1"


class Forwarded(Struct):
    """A packet on its way through homes."""

    by: SiteId
    """The site that has passed it to this one."""
    target: SiteId
    count: int
    """Sites that have passed it on."""
    packet: bytes


@dataclass(slots=True)
class _Link:
    """Keys between this site and one other; derived again if the other's public key changes.

    Keys are kept as bytes. A cipher object takes OpenSSL a microsecond to create and 2.4 KiB to
    keep, too much for thousands of members.
    """

    public: bytes
    outgoing: bytes
    incoming: bytes
    forwarding: bytes


@dataclass(slots=True)
class _Window:
    """Counters received from a sender since its last boot; bit n stands for ``highest - n``."""

    boot_epoch: int
    highest: int = 0
    seen: int = 0

    def is_fresh(self, counter: int) -> bool:
        age = self.highest - counter
        return age < 0 or (age < REPLAY_WINDOW and not self.seen >> age & 1)

    def mark(self, counter: int) -> None:
        ahead = counter - self.highest
        if ahead > 0:
            kept = self.seen << ahead if ahead < REPLAY_WINDOW else 0
            self.seen = (kept | 1) & ((1 << REPLAY_WINDOW) - 1)
            self.highest = counter
        else:
            self.seen |= 1 << -ahead


class Sealer:
    """Encrypts and decrypts gossip packets, from one start of the site to the next."""

    def __init__(
        self,
        me: SiteId,
        gossip_private: X25519PrivateKey,
        boot_epoch: int,
        lookup: Callable[[SiteId], bytes | None],
        epoch_of: Callable[[SiteId], int],
        resolve: Callable[[bytes], SiteId | None],
        counter: int = 0,
    ) -> None:
        """Start with a new boot epoch.

        Args:
            me: this site.
            gossip_private: its X25519 key.
            boot_epoch: on disk before the first ``seal``, and never used before.
            lookup: raw X25519 public key of a known, unrevoked site
                (``KnownIdentities.gossip_key``).
            epoch_of: boot epoch in a site's newest record, 0 if there is none.
            resolve: the known site with this short id (``KnownIdentities.resolve``).
            counter: random start value below ``COUNTER_START_MAX``, so that two copies of one state
                folder do not use the same nonce.
        """
        self._me, self._private, self._boot_epoch = me, gossip_private, boot_epoch
        self._lookup, self._epoch_of, self._resolve = lookup, epoch_of, resolve
        self._prefix = bytes((PROTOCOL_VERSION,)) + me[:SHORT_ID_BYTES] + _u32(boot_epoch)
        assert counter < COUNTER_START_MAX
        self._counter = counter
        self._links: OrderedDict[SiteId, _Link] = OrderedDict()
        self._windows: dict[SiteId, _Window] = {}

    def seal(self, target: SiteId, body: bytes) -> bytes:
        """Encrypt a packet that only ``target`` can open.

        Raises:
            NotFound: the key of ``target`` is not known here; sync with it over TLS first.
            UsageError: the body is longer than ``BODY_BYTES_MAX``.
        """
        if len(body) > BODY_BYTES_MAX:
            raise UsageError(
                f"gossip body of {len(body)} bytes",
                why=f"the limit is {BODY_BYTES_MAX}",
                mend="put fewer rumors into it",
            )
        link = self._link(target)
        if link is None:
            raise NotFound(f"no gossip key of {short(target)}", mend="sync with it over TLS first")
        assert self._counter < COUNTER_MAX
        self._counter += 1
        header = self._prefix + self._counter.to_bytes(8)
        window = self._windows.get(target)
        epoch = max(self._epoch_of(target), 0 if window is None else window.boot_epoch)
        nonce = header[-12:]
        return header + AESGCM(link.outgoing).encrypt(nonce, body, header + target + _u32(epoch))

    def open(self, packet: bytes) -> tuple[SiteId, bytes]:
        """The sender and the body of a packet.

        Raises:
            Malformed: the packet is not authentic, was received before, or is for an earlier boot.
        """
        if not OVERHEAD_BYTES <= len(packet) <= PACKET_BYTES_MAX:
            raise Malformed(f"packet of {len(packet)} bytes")
        if packet[0] != PROTOCOL_VERSION:
            raise Malformed(f"packet of protocol version {packet[0]}")
        packet = bytes(packet)
        sender = self._resolve(packet[1 : 1 + SHORT_ID_BYTES])
        if sender is None or sender == self._me:
            raise Malformed("packet of an unknown sender")
        header = packet[:HEADER_BYTES]
        boot_epoch, counter = int.from_bytes(header[9:13]), int.from_bytes(header[13:])
        window = self._windows.get(sender)
        if window is not None and boot_epoch <= window.boot_epoch:
            if boot_epoch < window.boot_epoch:
                raise Malformed(f"packet of an earlier boot of {short(sender)}")
            if not window.is_fresh(counter):
                raise Malformed(f"packet of {short(sender)} was received before")
        link = self._link(sender)
        if link is None:
            raise Malformed(f"packet of {short(sender)}, whose key is not known")
        aad = header + self._me + _u32(self._boot_epoch)
        try:
            body = AESGCM(link.incoming).decrypt(header[9:], packet[HEADER_BYTES:], aad)
        except InvalidTag:
            raise Malformed(f"packet of {short(sender)} is not authentic") from None
        if window is None or boot_epoch > window.boot_epoch:
            window = self._new_window(sender, boot_epoch)
        window.mark(counter)
        return sender, body

    def wrap(self, next_site: SiteId, target: SiteId, count: int, packet: bytes) -> bytes:
        """Have ``next_site`` forward a packet; ``count`` includes this site. ``NotFound`` as for ``seal``."""
        link = self._link(next_site)
        if link is None:
            raise NotFound(f"no gossip key of {short(next_site)}", mend="sync with it over TLS first")
        head = bytes((FORWARDED + count,)) + self._me[:SHORT_ID_BYTES] + target[:SHORT_ID_BYTES]
        return head + _forward_tag(link, head, packet) + packet

    def unwrap(self, data: bytes) -> Forwarded:
        """The inverse of ``wrap``; ``Malformed`` unless a member has made it for this site."""
        if not FORWARD_BYTES + OVERHEAD_BYTES <= len(data) <= FORWARD_BYTES + PACKET_BYTES_MAX:
            raise Malformed(f"forwarded packet of {len(data)} bytes")
        head, packet = data[: FORWARD_BYTES - FORWARD_TAG_BYTES], data[FORWARD_BYTES:]
        count, by, wanted = head[0] - FORWARDED, self._resolve(head[1:9]), head[9:]
        target = self._me if self._me.startswith(wanted) else self._resolve(wanted)
        link = None if by is None or by == self._me else self._link(by)
        if by is None or link is None or target is None or not 1 <= count <= FORWARDS_MAX:
            raise Malformed("forwarded packet of an unknown sender, or for an unknown receiver")
        if not hmac.compare_digest(data[len(head) : FORWARD_BYTES], _forward_tag(link, head, packet)):
            raise Malformed(f"forwarded packet of {short(by)} is not authentic")
        return Forwarded(by, target, count, packet)

    def _new_window(self, sender: SiteId, boot_epoch: int) -> _Window:
        if sender not in self._windows and len(self._windows) >= LINKS_MAX:
            # Only drop the window of a site that is no longer accepted; else it could be replayed.
            gone = next((site for site in self._windows if self._lookup(site) is None), None)
            if gone is None:
                raise Malformed(f"packet of {short(sender)}: {LINKS_MAX} senders are known already")
            del self._windows[gone]
        window = self._windows[sender] = _Window(boot_epoch)
        return window

    def _link(self, site: SiteId) -> _Link | None:
        public = self._lookup(site)
        if public is None:
            self._links.pop(site, None)
            return None
        link = self._links.get(site)
        if link is not None and link.public == public:
            self._links.move_to_end(site)
            return link
        try:
            shared = self._private.exchange(X25519PublicKey.from_public_bytes(public))
        except ValueError:  # a point of small order: the certificate holds no usable key
            return None
        link = _Link(
            public,
            _key(shared, _INFO + self._me + site),
            _key(shared, _INFO + site + self._me),
            _key(shared, _FORWARD_INFO + min(site, self._me) + max(site, self._me)),
        )
        self._links[site] = link
        if len(self._links) > LINKS_MAX:
            self._links.popitem(last=False)
        return link


def _key(shared: bytes, info: bytes) -> bytes:
    return HKDF(SHA256(), length=32, salt=None, info=info).derive(shared)


def _forward_tag(link: _Link, head: bytes, packet: bytes) -> bytes:
    return hmac.digest(link.forwarding, head + packet, "sha256")[:FORWARD_TAG_BYTES]


def _u32(number: int) -> bytes:
    return number.to_bytes(4)
