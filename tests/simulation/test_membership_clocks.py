"""Membership while wall clocks jump; only certificates depend on the date."""

import contextlib
import hashlib
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from random import Random
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.foundation.errors import AtollError
from agent.foundation.ids import SiteId
from agent.logic.identity.certificates import cluster_id, issue_site, make_issuer, make_root, site_id
from agent.logic.identity.claims import Claims
from agent.logic.identity.gossip_encryption import SHORT_ID_BYTES
from agent.logic.identity.known_identities import KnownIdentities, SiteSigner
from agent.logic.membership.events import LocalChanged
from agent.logic.membership.settings import Settings
from agent.simulation.membership_chaos import LAN
from agent.simulation.membership_encrypted_world import SealedWorld, gossip_public
from agent.simulation.membership_world import MembershipSite
from agent.simulation.network import Faults
from agent.wire.membership_records import CertificateChain, Endpoint

NOW = datetime(2026, 5, 1, 12, 0, tzinfo=UTC)
YEAR = timedelta(days=365)


class NobodyRevoked:
    """The part of a trust log that a roll asks."""

    def revoked(self) -> dict[bytes, str]:
        return {}


class Known(set[SiteId]):
    """Sites that a site's registry accepts, by that site's wall clock."""

    def __init__(self, world: "DatedWorld", me: SiteId) -> None:
        super().__init__()
        self._world, self._me = world, me

    def add(self, site: SiteId) -> None:
        with contextlib.suppress(AtollError):
            self._world.rolls[self._me].admit(self._world.passports[site], self._world.wall(self._me))
            super().add(site)

    def update(self, *groups: Iterable[SiteId]) -> None:
        for site in (member for group in groups for member in group):
            self.add(site)


class LedgerNotary(SiteSigner):
    """The real notary; the world keeps what was really signed."""

    def __init__(self, world: "DatedWorld", site: MembershipSite) -> None:
        super().__init__(world.keys[site.id], world.rolls[site.id])
        self._world, self._site = world, site.id

    def sign(self, body: bytes) -> bytes:
        self._world.checks.signed(self._site, body, self._world.now)
        self._world.made[body] = self._site
        return super().sign(body)


class DatedWorld(SealedWorld):
    """Real keys, certificates and rolls; a wall clock for each site."""

    def __init__(self, seed: int) -> None:
        signer: Any = LedgerNotary
        faults = Faults(delay_min_s=LAN.delay_min_s, delay_mean_s=LAN.delay_mean_s)
        super().__init__(seed=seed, settings=Settings.lan(), faults=faults, signer=signer)
        entropy = Random(seed).randbytes
        self.root = make_root(entropy, NOW)
        self.issuer = make_issuer(self.root, entropy, NOW)
        self.keys: dict[SiteId, Ed25519PrivateKey] = {}
        self.passports: dict[SiteId, CertificateChain] = {}
        self.rolls: dict[SiteId, KnownIdentities] = {}
        self.clock_errors: dict[SiteId, timedelta] = {}

    def wall(self, me: SiteId) -> datetime:
        return NOW + timedelta(seconds=self.now) + self.clock_errors[me]

    def install(self, index: int, host: str, seeds: Iterable[SiteId] = ()) -> SiteId:
        key = Ed25519PrivateKey.from_private_bytes(hashlib.sha256(b"key %d" % index).digest())
        me = site_id(key.public_key())
        claims = Claims(
            cluster_id(self.root.certificate), f"site-{index}", "north", "edge", "DE", ("member",), gossip_public(me)
        )
        leaf = issue_site(self.issuer, key.public_key(), claims, NOW + timedelta(seconds=self.now))
        self.keys[me], self.clock_errors[me] = key, timedelta()
        self.passports[me] = CertificateChain((leaf, self.issuer.certificate))
        trust: Any = NobodyRevoked()
        self.rolls[me] = KnownIdentities(self.root.certificate, trust)
        known = Known(self, me)
        self.sites[me] = MembershipSite(me, Endpoint(host, 7411, 7412), known)
        self._shorts[me[:SHORT_ID_BYTES]] = me
        self.revoked[me] = set()
        self.hosts[host], self.addresses[me] = me, host
        self.start(me, seeds)
        return me

    def _public_of(self, site: MembershipSite, other: SiteId) -> bytes | None:
        return self.rolls[site.id].gossip_key(other)


def dated(seed: int, sites: int = 6) -> tuple[DatedWorld, list[SiteId]]:
    world = DatedWorld(seed)
    ids: list[SiteId] = []
    for index in range(sites):
        ids.append(world.add(index, seeds=ids[:1]))
    assert world.until_converged(10.0) is not None
    world.run(12.0)
    world.checks.is_calm = True
    return world, ids


def test_wall_clocks_that_jump_by_a_year_disturb_no_member() -> None:
    world, ids = dated(1)
    world.clock_errors[ids[1]], world.clock_errors[ids[2]] = YEAR, -YEAR
    world.run(60.0)
    assert world.checks.verdicts == []
    for site in ids[:3]:
        world.change(site, LocalChanged(capacity=4.0))
    assert world.until_converged(2.0) is not None


def test_who_has_a_wrong_clock_meets_a_newcomer_as_soon_as_it_is_right() -> None:
    world, ids = dated(2)
    world.clock_errors[ids[1]] = YEAR
    late = world.install(20, "10.0.9.9", ids[:1])
    world.run(10.0)
    assert late not in world.swim(ids[1]).members(), "its certificate has long ended, says that clock"
    assert late in world.swim(ids[2]).members()
    assert world.checks.verdicts == []
    world.clock_errors[ids[1]] = timedelta()
    assert world.until_converged(30.0) is not None
