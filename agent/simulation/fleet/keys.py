"""The certificates of a simulated cluster. Each site pays for its checks, but their results are shared."""

from collections.abc import Callable
from datetime import UTC, datetime
from functools import lru_cache
from random import Random
from typing import Final, NamedTuple

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.foundation.ids import SiteId
from agent.logic.identity.certificates import (
    Identity,
    cluster_id,
    is_signed_with,
    issue_site,
    make_issuer,
    make_root,
    read_passport,
)
from agent.logic.identity.claims import Claims
from agent.logic.identity.document_signing import sign_document
from agent.logic.identity.known_identities import KnownIdentities, SiteSigner
from agent.logic.identity.trust_log import TrustLog
from agent.logic.identity.trust_log_entries import Genesis
from agent.logic.identity.trust_log_signing import sign_entry
from agent.simulation.fleet.scenario import PASSPORT_S, SIGNATURE_S
from agent.wire.catalog_documents import Body, Document, Stamp
from agent.wire.membership_records import CertificateChain

BEGIN: Final = datetime(2026, 5, 1, 12, 0, tzinfo=UTC)
"""The date at virtual time 0."""
RESULTS_KEPT: Final = 1 << 16
"""More than the records and accusations that are under way at one time."""


class SiteKeys(NamedTuple):
    """What a site has in its identity folder."""

    private: Ed25519PrivateKey
    passport: CertificateChain
    identity: Identity


class ClusterKeys:
    """The root, issuer and admin keys."""

    def __init__(self, rng: Random) -> None:
        """All keys follow from ``rng``."""
        self._entropy = rng.randbytes
        self._root = make_root(self._entropy, BEGIN)
        self._issuer = make_issuer(self._root, self._entropy, BEGIN)
        self._admin, self._documents = self._key(), 0
        self._cluster = cluster_id(self._root.certificate)
        admin = self._admin.public_key().public_bytes_raw()
        genesis = Genesis(self._root.certificate, self._issuer.certificate, admin, ())
        self._genesis = sign_entry(TrustLog(self._cluster), genesis, self._root.private_key, BEGIN)
        self._read_passport = lru_cache(RESULTS_KEPT)(read_passport)
        self._identities: dict[SiteId, Identity] = {}
        self.is_signed_by = lru_cache(RESULTS_KEPT)(self._is_signed_by)

    def _key(self) -> Ed25519PrivateKey:
        return Ed25519PrivateKey.from_private_bytes(self._entropy(32))

    def _is_signed_by(self, site: SiteId, body: bytes, signature: bytes) -> bool:
        return is_signed_with(self._identities[site].public_key, signature, body)

    def admit(self, name: str, region: str) -> SiteKeys:
        """Make the keys of a new site."""
        private = self._key()
        claims = Claims(self._cluster, name, region, "edge", "DE", ("member",), self._entropy(32))
        leaf = issue_site(self._issuer, private.public_key(), claims, BEGIN)
        passport = CertificateChain((leaf, self._issuer.certificate))
        identity = self._read_passport(passport, self._root.certificate)
        self._identities[identity.site] = identity
        return SiteKeys(private, passport, identity)

    def open(self, keys: SiteKeys, pay: Callable[[float], None]) -> tuple[TrustLog, KnownIdentities, SiteSigner]:
        """What a starting site builds from its keys; ``pay`` gets the CPU seconds of each check."""

        def read(passport: CertificateChain, root: bytes) -> Identity:
            pay(PASSPORT_S)
            return self._read_passport(passport, root)

        trust = TrustLog(self._cluster)
        trust.append(self._genesis)
        identities = KnownIdentities(self._root.certificate, trust, read)
        return trust, identities, _PayingSigner(keys, identities, self, pay)

    def sign(self, body: Body, now: float) -> Document:
        """Sign a document as the admin."""
        self._documents += 1
        stamp = Stamp(int((BEGIN.timestamp() + now) * 1000), self._documents)
        return sign_document(self._admin, stamp, body)


class _PayingSigner(SiteSigner):
    def __init__(
        self, keys: SiteKeys, identities: KnownIdentities, cluster: ClusterKeys, pay: Callable[[float], None]
    ) -> None:
        super().__init__(keys.private, identities)
        self._cluster, self._pay = cluster, pay

    def is_signed_by(self, site: SiteId, body: bytes, signature: bytes) -> bool:
        self._pay(SIGNATURE_S)
        is_known = site == self._me or self._identities.get(site) is not None
        return is_known and self._cluster.is_signed_by(site, body, signature)
