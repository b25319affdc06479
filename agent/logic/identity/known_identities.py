"""The verified identities of all sites, and signing and verifying with their keys.

A site is added by a valid passport, and refused once it is revoked or retired
(``replaced_identities``: a reinstalled site of the same name replaced it). An expired passport
cannot be added, and TLS refuses it, but a site that is already known may go on gossiping: losing
all issuers must not stop a cluster.

Of two passports of one site, the one issued later is used, so that nobody can bring back old
claims.
"""

from collections.abc import Callable, Iterator
from datetime import datetime

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.foundation.errors import Refused
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId, short
from agent.logic.identity.certificates import Identity, check_standing, is_signed_with, read_passport, site_id
from agent.logic.identity.gossip_encryption import SHORT_ID_BYTES
from agent.logic.identity.replaced_identities import Retirements
from agent.logic.identity.trust_log import TrustLog
from agent.wire.limits import MEMBERS_MAX
from agent.wire.membership_records import CertificateChain
from agent.wire.residency_matching import Group

AUTHORITIES_MAX = 64
"""Issuer certificates shared between passports; far more than a cluster has."""


class _KnownSite(Struct):
    identity: Identity
    passport: CertificateChain


class KnownIdentities:
    """Identities of one cluster by site; at most ``MEMBERS_MAX``."""

    def __init__(
        self, root_der: bytes, trust: TrustLog, read: Callable[[CertificateChain, bytes], Identity] = read_passport
    ) -> None:
        """Start empty.

        Args:
            root_der: the cluster's root certificate, from our own disk.
            trust: consulted on every use, so that revocations take effect at once.
            read: verifies a passport; simulated sites share the results.
        """
        self._root, self._trust, self._read = root_der, trust, read
        self._entries: dict[SiteId, _KnownSite] = {}
        self._by_short_id: dict[bytes, SiteId] = {}
        self._by_leaf: dict[bytes, SiteId] = {}  # one for each entry
        self._authorities: dict[bytes, bytes] = {}
        self._retirements = Retirements()
        self._renewed: set[SiteId] = set()

    def __len__(self) -> int:
        """Number of known sites, revoked ones included."""
        return len(self._entries)

    def __iter__(self) -> Iterator[SiteId]:
        """The known sites that are neither revoked nor retired."""
        return (site for site, entry in self._entries.items() if self._is_valid(entry.identity))

    @property
    def groups(self) -> tuple[Group, ...]:
        """Groups of jurisdictions from the trust log."""
        return self._trust.groups

    def issuer_sites(self) -> list[SiteId]:
        """The sites that keep an issuer's key."""
        return [SiteId(holder.site) for holder in self._trust.holders().values() if holder.site]

    def admit(self, passport: CertificateChain, now: datetime) -> Identity:
        """Verify a passport and add it; returns the identity that is valid from now on.

        Raises:
            Malformed, Refused: as ``verify_passport``; also if there are too many sites, or another
            site has the same short id (a chance of 2^-64).
        """
        identity = self._verified_before(passport) or self._read(passport, self._root)
        self._retirements.learn(identity)
        self.require_current(identity)
        check_standing(identity, now, self._trust.revoked())
        site = identity.site
        former = self._entries.get(site)
        if former is None:
            self._make_room()
            if self._by_short_id.setdefault(site[:SHORT_ID_BYTES], site) != site:
                raise Refused(f"short id of {short(site)} is taken", mend="join with a new key")
        elif _rank(former) >= _rank(_KnownSite(identity, passport)) and self._is_valid(former.identity):
            return former.identity
        else:
            del self._by_leaf[former.passport.chain[0]]
            self._renewed.add(site)
        self._entries[site] = _KnownSite(identity, self._interned(passport))
        self._by_leaf[passport.chain[0]] = site
        return identity

    def _interned(self, passport: CertificateChain) -> CertificateChain:
        """The same passport, sharing the issuer's certificate with others to save memory."""
        leaf, *authorities = passport.chain
        if len(self._authorities) >= AUTHORITIES_MAX:
            self._authorities.clear()
        shared = (self._authorities.setdefault(der, der) for der in authorities)
        return CertificateChain((leaf, *shared))

    def get(self, site: SiteId) -> Identity | None:
        """The identity of ``site``; None if unknown, revoked or retired."""
        entry = self._entries.get(site)
        if entry is None or not self._is_valid(entry.identity):
            return None
        return entry.identity

    def known(self, site: SiteId) -> Identity | None:
        """As ``get``, but also for a revoked site; use it for display only."""
        entry = self._entries.get(site)
        return None if entry is None else entry.identity

    def passport(self, site: SiteId) -> CertificateChain | None:
        """The passport of ``site``; None if unknown, revoked or retired."""
        return None if self.get(site) is None else self._entries[site].passport

    def named(self, name: str) -> tuple[SiteId, ...]:
        """The sites with this name; more than one only if two issuers admitted it at the same time."""
        return tuple(site for site in self if self._entries[site].identity.claims.name == name)

    def identities(self) -> Iterator[Identity]:
        """All identities that are not revoked, retired ones included."""
        revoked = self._trust.revoked()
        for entry in self._entries.values():
            if not entry.identity.is_revoked(revoked):
                yield entry.identity

    def with_passports(self) -> list[tuple[Identity, CertificateChain]]:
        """All identities, even revoked ones, each with its passport."""
        return [(entry.identity, entry.passport) for entry in self._entries.values()]

    def take_renewed(self) -> frozenset[SiteId]:
        """Sites whose passport was replaced by a newer one since the last call."""
        renewed, self._renewed = frozenset(self._renewed), set()
        return renewed

    def learn_retired(self, identity: Identity) -> None:
        """Note which identities a verified certificate replaces; it may be expired or this site's own."""
        self._retirements.learn(identity)

    def require_current(self, identity: Identity) -> None:
        """Check that no reinstalled site of the same name has replaced ``identity``.

        Raises:
            Refused: one has.
        """
        self._retirements.require_current(identity, self._trust.revoked())

    def retired(self) -> frozenset[SiteId]:
        """Sites that were replaced, including those whose passport was never seen here."""
        revoked = self._trust.revoked()
        return frozenset(
            site
            for site in self._retirements
            if self._retirements.is_replaced(
                site, entry.identity if (entry := self._entries.get(site)) else None, revoked
            )
        )

    def successor(self, site: SiteId) -> Identity | None:
        """The present identity of a site that was recovered or reinstalled; None for any other."""
        return None if self.get(site) else self._retirements.successor(site, self._trust.revoked())

    def reinstated(self) -> list[Identity]:
        """The replaced sites that may return, because their replacement is revoked."""
        return [identity for site in self._retirements if (identity := self.get(site)) is not None]

    def is_gone(self, site: SiteId) -> bool:
        """Whether ``site`` is revoked or retired, so that it can never return."""
        return site in self._trust.revoked() or site in self.retired()

    def gossip_key(self, site: SiteId) -> bytes | None:
        """Raw X25519 public key of a known, unrevoked site (``lookup`` of the ``Sealer``)."""
        identity = self.get(site)
        return None if identity is None else identity.claims.gossip_key

    def resolve(self, short_id: bytes) -> SiteId | None:
        """The known site whose id starts with these 8 bytes (``resolve`` of the ``Sealer``)."""
        return self._by_short_id.get(short_id)

    def _verified_before(self, passport: CertificateChain) -> Identity | None:
        """The identity of a passport that was verified before, to save the signature check."""
        site = self._by_leaf.get(passport.chain[0]) if passport.chain else None
        entry = None if site is None else self._entries[site]
        return entry.identity if entry is not None and entry.passport == passport else None

    def _is_valid(self, identity: Identity) -> bool:
        revoked = self._trust.revoked()
        return not identity.is_revoked(revoked) and self._retirements.replacement(identity, revoked) is None

    def _make_room(self) -> None:
        if len(self._entries) < MEMBERS_MAX:
            return
        for site, entry in self._entries.items():
            if not self._is_valid(entry.identity):
                del self._entries[site], self._by_short_id[site[:SHORT_ID_BYTES]]
                del self._by_leaf[entry.passport.chain[0]]
                return
        raise Refused(
            "there is no room for another site",
            why=f"this cluster has {MEMBERS_MAX} sites",
            mend="revoke sites that are gone permanently",
        )


class SiteSigner:
    """Signs with this site's key, and verifies signatures of known sites (a ``Signer``)."""

    def __init__(self, private_key: Ed25519PrivateKey, identities: KnownIdentities) -> None:
        """``private_key`` is this site's; ``identities`` names the others."""
        self._private_key, self._identities = private_key, identities
        self._public_key = private_key.public_key()
        self._me = site_id(self._public_key)

    def sign(self, body: bytes) -> bytes:
        """This site's signature of ``body`` (64 bytes)."""
        return self._private_key.sign(body)

    def is_signed_by(self, site: SiteId, body: bytes, signature: bytes) -> bool:
        """Whether ``site`` signed ``body``; False for unknown and revoked sites."""
        if site == self._me:
            return is_signed_with(self._public_key, signature, body)
        identity = self._identities.get(site)
        return identity is not None and is_signed_with(identity.public_key, signature, body)


def _rank(entry: _KnownSite) -> tuple[datetime, datetime, bytes]:
    """Orders passports by issue date; the bytes decide a tie the same way at every site."""
    return entry.identity.not_before, entry.identity.not_after, entry.passport.chain[0]
