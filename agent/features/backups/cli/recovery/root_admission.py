"""Gives a lost site a certificate with the root key, when no issuer is left to create a token.

The root key says nothing about the fleet. So the new key first gets a provisional certificate, with a name that no
document selects and a jurisdiction that no label allows. With it, the machine learns the trust log and the lost site's
certificate from the sites that still call its address.
"""

import argparse
import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Final

from agent.cli.shared.output import abridged
from agent.config.settings import SiteSettings
from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.core.feature_interface import Core
from agent.daemon.temporary_agent import SitePresence, meet_fleet, run_temporarily
from agent.drivers.mesh.routes import JOIN_BODY_BYTES_MAX
from agent.drivers.system import keystore
from agent.drivers.system.clock import wall
from agent.features.backups.cli.recovery.root_signing import append_entry
from agent.foundation.errors import AtollError, NotFound, Refused, Unreachable
from agent.foundation.ids import SiteId, short
from agent.foundation.link_limits import link_limit_s
from agent.logic.identity.certificates import (
    Identity,
    RootKey,
    cluster_id,
    issue_site,
    make_issuer,
    read_passport,
    site_id,
)
from agent.logic.identity.claims import REPLACES_MAX, Claims, check_place
from agent.logic.identity.jurisdiction_parsing import parse_jurisdiction
from agent.logic.identity.renewal_protocol import RenewalReply, RenewalRequest, check_renewal
from agent.logic.identity.replaced_identities import predecessors
from agent.logic.identity.trust_log_entries import RevokeSite
from agent.wire.membership_records import CertificateChain
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.questions import CHALLENGE, NAMESAKES, NOTHING

UNKNOWN: Final = "unknown"
NAMES_SHOWN_MAX: Final = 10
SPREAD_S: Final = 3.0
"""Time for another site to fetch a new entry of the trust log."""


class RootAdmission:
    """Certifies the temporary agent's keys as those of the site ``name``."""

    def __init__(self, args: argparse.Namespace, root: RootKey, name: str, settings: SiteSettings) -> None:
        """``settings``: those of the temporary agent."""
        self._args = args
        self._root = root
        self._name = name
        self._settings = settings
        self._renewed: dict[SiteId, Identity] = {}
        self.is_alone = False
        """Whether no other site has answered."""
        self.is_key_revoked = False
        """Whether the new key is of no use for a further attempt."""

    def admit(self, known: Sequence[Identity], timeout_s: float) -> None:
        """``known``: the site's certificates on this machine and in its backups."""
        keys = self._load_or_make_keys()
        if keys.identity.claims.name == self._name:
            claims = keys.identity.claims
        else:
            keys = _certify(keys, keys.identity.claims)
            claims = run_temporarily(self._settings, lambda core: self._learn(core, known, timeout_s), self.renew)
        _certify(keys, replace(claims, gossip_key=keys.identity.claims.gossip_key))

    def _load_or_make_keys(self) -> keystore.SiteKeys:
        folder = self._settings.identity_dir
        if not (folder / "chain.pem").exists():
            private = keystore.prepare_join(folder)
            public = private.site_private.public_key()
            gossip = private.gossip_private.public_key().public_bytes_raw()
            name = f"recovery-{short(site_id(public))}"
            claims = Claims(cluster_id(self._root.certificate), name, UNKNOWN, "edge", UNKNOWN, (), gossip)
            issuer = make_issuer(self._root, os.urandom, wall())
            chain = issue_site(issuer, public, claims, wall()), issuer.certificate
            keystore.complete_join(folder, chain=chain, root=self._root.certificate, trust=())
        keys = keystore.load(folder)
        return keys if keys.issuer else keystore.store_issuer(keys, make_issuer(self._root, os.urandom, wall()))

    async def renew(self, core: Core, body: bytes) -> bytes:
        """Renew a certificate. After a long outage all have expired, and no site could tell the trust log otherwise."""
        issuer = core.first_keys.issuer
        assert issuer is not None, "made with the keys"
        request = unpack(RenewalRequest, body, JOIN_BODY_BYTES_MAX)
        asker = check_renewal(core.site.me, request, core.site.trust, wall(), root=self._root.certificate)
        core.identities.require_current(asker)
        self._renewed.setdefault(asker.site, asker)
        claims = replace(asker.claims, gossip_key=request.gossip_public_key)
        return pack(RenewalReply((issue_site(issuer, asker.public_key, claims, wall()), issuer.certificate)))

    async def _learn(self, core: Core, known: Sequence[Identity], timeout_s: float) -> Claims:
        attendance = await meet_fleet(core, timeout_s, self._name)
        self.is_alone = not attendance.answered
        trust = core.site.trust
        require_fleet(core, attendance, is_forced=self._args.force)
        for site, identity in list(self._renewed.items()):  # some were renewed before the log was known
            if identity.issuer in trust.revoked() and site not in trust.revoked():
                await append_entry(core, self._root, RevokeSite(site, "its issuer was removed", identity.claims.name))
        try:
            await self._require_lost(core)
            return self._choose_claims(core, [*known, *await self._find_namesakes(core, attendance)], attendance)
        except (NotFound, Refused):
            # Otherwise the fleet would wait for the provisional site for ever.
            await append_entry(core, self._root, RevokeSite(core.site.me, "a recovery was refused"))
            self.is_key_revoked = True
            await asyncio.sleep(link_limit_s(SPREAD_S, core.site.swim.own_link_s or 0.0))
            raise

    async def _require_lost(self, core: Core) -> None:
        try:
            await core.questions.ask(self._name, CHALLENGE, NOTHING)
        except AtollError:
            return
        if not self._args.force:
            raise Refused(
                f"{self._name} is running on another machine",
                why="the recovery would shut that machine out permanently",
                mend="check --name; if that machine was stolen, add --force",
            )

    async def _find_namesakes(self, core: Core, attendance: SitePresence) -> list[Identity]:
        names = [core.site.identity.claims.name, *attendance.answered]
        wanted = NAMESAKES.arguments(name=self._name)
        asked = await ask_fleet(names, lambda name: core.questions.ask(name, NAMESAKES, wanted))
        found = []
        for text in {text for answer in asked.answers.values() for text in answer.passports[:REPLACES_MAX]}:
            with suppress(AtollError, ValueError):  # another site may send anything
                found.append(read_passport(unpack(CertificateChain, bytes.fromhex(text)), self._root.certificate))
        return found

    def _choose_claims(self, core: Core, known: Sequence[Identity], attendance: SitePresence) -> Claims:
        args, name, trust = self._args, self._name, core.site.trust
        namesakes = [identity for identity in known if identity.claims.name == name]
        if namesakes:
            latest = max(namesakes, key=lambda identity: (identity.issuer not in trust.revoked(), identity.not_before))
            return replace(latest.claims, replaces=predecessors(name, namesakes, core.site.me))
        if not args.jurisdiction:
            others = abridged([*attendance.answered, *attendance.silent], NAMES_SHOWN_MAX)
            raise NotFound(
                f"no site remembers one called {name}",
                why=f"they know {others}" if others else "",
                mend="check --name; if it is right, add --region, --tier and --jurisdiction",
            )
        jurisdiction = parse_jurisdiction(args.jurisdiction, trust.jurisdictions)
        tier = check_place(name, args.region, args.tier, jurisdiction, ())
        # The log has the ids of issuers, but not their names. With several forgotten ones, any may still return.
        issuers = {site for site in core.identities.issuer_sites() if not core.identities.is_gone(site)}
        forgotten = tuple(site for site in issuers if core.identities.known(site) is None)
        revocations = (action for _, action in trust.trunk_entries() if isinstance(action, RevokeSite))
        revoked = tuple(action.site for action in revocations if action.name == name)[-REPLACES_MAX:]
        replaces = revoked or (forgotten if len(forgotten) == 1 else ())
        place = replace(core.site.identity.claims, name=name, region=args.region, tier=tier, jurisdiction=jurisdiction)
        return replace(place, replaces=replaces)


def require_fleet(core: Core, attendance: SitePresence, *, is_forced: bool) -> None:
    """Raise ``Unreachable`` if no site has answered, unless this one is known to be the only one."""
    has_log = bool(core.site.trust.height)
    if has_log and (attendance.answered or is_forced):
        return
    if has_log and not attendance.silent and core.first_keys.issuer is not None:
        return
    mend = "give this machine the lost hub's address and port, or put a running site into [discovery] seeds"
    mend += "; --force goes on without them" if has_log else "; a single site needs its backup (--from)"
    why = f"this machine has listened at port {core.settings.listen.mesh_port}"
    raise Unreachable("no other site has responded or called", why=why if core.addresses.mesh_hosts else "", mend=mend)


def _certify(keys: keystore.SiteKeys, claims: Claims) -> keystore.SiteKeys:
    """Members keep the later of two certificates, and dates have whole seconds."""
    return keystore.certify_own(keys, claims, max(wall(), keys.identity.begins_at + timedelta(seconds=1)))
