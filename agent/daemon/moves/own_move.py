"""Carries out the move that an admin has ordered for this site.

The site checks what only it knows, has an issuer certify its new place, and restarts. After the restart, no connection,
worker or decision of its former place is left.
"""

import asyncio
import logging
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from agent.daemon.core.feature_interface import Core
from agent.daemon.core.findings import Finding
from agent.daemon.core.restart import require_startable
from agent.daemon.moves import residency_conflicts
from agent.daemon.moves.cleanup import schedule_cleanup
from agent.daemon.trust.certificate_renewal import CertificateRenewal
from agent.daemon.trust.join_server import JoinServer
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.system import keystore
from agent.drivers.system.clock import wall_s
from agent.drivers.system.disk_errors import as_store_fault
from agent.foundation.backoff import Backoff
from agent.foundation.errors import AtollError, ConfigError, Refused, UsageError
from agent.logic.audit.admin_commands import move_decision
from agent.logic.identity.admin_names import admin_title
from agent.logic.identity.certificates import Identity
from agent.logic.identity.claims import Claims, check_place
from agent.logic.identity.jurisdiction_parsing import parse_jurisdiction, zones_of
from agent.logic.identity.site_moves import PLACE, is_pending, moved, name_clash
from agent.wire.answers.moves import MoveConsent, MoveEffects
from agent.wire.catalog_documents import Key
from agent.wire.documents.site_move import MOVE, SiteMove, move_name
from agent.wire.residency_matching import is_within

CONSENT_FILE = "move-consent"
RETRY = Backoff(first_s=1.0, max_s=60.0)

_log = logging.getLogger("atoll.move")


class OwnMove:
    """This site's side of a move; it implements ``MoveHandler``."""

    def __init__(self, core: Core, renewing: CertificateRenewal, joining: JoinServer, audit: AuditLog) -> None:
        self._audit = audit
        self._core, self._site, self._renewing, self._joining = core, core.site, renewing, joining
        self._claims = core.site.identity.claims
        self._woken = asyncio.Event()
        self._waits_for: list[str] = []
        self._cleared: SiteMove | None = None
        self._has_caught_up = False

    def wake(self, _: object = None) -> None:
        """Look again, because documents or settings have changed."""
        self._woken.set()

    async def run(self) -> None:
        """Try a pending move until it is made or cancelled."""
        pause_s = RETRY.first_s
        while not self._core.lifecycle.is_stopping:
            pause_s = RETRY.first_s if self._woken.is_set() else RETRY.next_s(pause_s)
            self._woken.clear()
            move = self._pending(self._site.identity)
            self._waits_for = [] if move is None else await self._try(move)
            if self._may_have_moved():
                with suppress(AtollError):
                    await self._renewing.renew()
                    self._has_caught_up = True
            with suppress(TimeoutError):
                async with asyncio.timeout(None if move is None and not self._may_have_moved() else pause_s):
                    await self._woken.wait()

    def _may_have_moved(self) -> bool:
        """Whether the site may be restored from a backup that is older than a move, which a plain renewal repeats.

        An issuer would ask only itself, and so bring its former place back into force.
        """
        order = self._order(self._site.identity)
        if order is None or self._has_caught_up or self._joining.is_issuer or self._core.lifecycle.is_stopping:
            return False
        return (order.number if order.is_active else order.number - 1) > self._claims.moves

    def _order(self, identity: Identity) -> SiteMove | None:
        entry = self._site.catalog.get(Key(MOVE, move_name(identity.site)))
        return entry.body if entry is not None and isinstance(entry.body, SiteMove) else None

    def _pending(self, identity: Identity) -> SiteMove | None:
        move = self._order(identity)
        return move if move is not None and is_pending(move, identity.claims) else None

    async def _try(self, move: SiteMove) -> list[str]:
        """Return what the move waits for."""
        try:
            await self.require_allowed(self._site.identity, move)
            if obstacles := await self._obstacles(moved(self._claims, move), is_urgent=move.is_urgent):
                return obstacles
            self._cleared = move
            await self._renewing.renew()
        except AtollError as error:
            return [str(error)]
        finally:
            self._cleared = None
        return []

    async def _obstacles(self, after: Claims, *, is_urgent: bool) -> list[str]:
        from agent.daemon.moves.former_names import name_obstacles  # noqa: PLC0415 - loaded on first use

        core = self._core
        found = residency_conflicts.job_obstacles(self._site, after) + name_obstacles(self._site, after)
        if residency_conflicts.is_crossed(self._claims, after):
            if not await asyncio.to_thread(self._has_consent, after.jurisdiction):
                found.append(
                    f"it has not consented: run `atoll site consent {after.jurisdiction}` there, or add"
                    f" {after.jurisdiction} to [fleet] move_to in its own file"
                )
            found += await residency_conflicts.obstacles(core, after.jurisdiction)
        if self._site.upgrade.is_under_way:
            found.append("it is being upgraded")
        if not is_urgent and (closed := self._site.settings.maintenance.closed_until(wall_s())):
            found.append(f"it restarts only in its next maintenance window, on {closed.local}, unless you add --now")
        try:
            await asyncio.to_thread(lambda: require_startable(core.reloading.running, core.reloading.read()))
        except ConfigError:  # its text is not for every member
            found.append(f"it would not start again: `atoll restart {self._claims.name}` says why")
        return found

    # --- consent ---------------------------------------------------------------------------------
    async def consent(self, given: object) -> MoveConsent:
        """Store the operator's consent to one move, in the place of any earlier consent."""
        if not isinstance(given, str):
            raise UsageError("jurisdiction: expected text")
        core, trust = self._core, self._site.trust
        place = parse_jurisdiction(given, zones_of(trust.jurisdictions, trust.groups))
        with as_store_fault("the consent cannot be stored"):
            folder = core.settings.identity_dir
            await asyncio.to_thread(keystore.keep_beside_keys, folder, CONSENT_FILE, self._consent_to(place))
        _log.info("the operator consents to a move to %s", place)
        self._audit.note(move_decision(f"consent to {place}", "the operator", self._site.me), int(wall_s() * 1000))
        told = await self.answer({"jurisdiction": place, "region": self._claims.region}, "")
        self.wake()
        is_here = not residency_conflicts.is_crossed(self._claims, replace(self._claims, jurisdiction=place))
        note = (
            "the site is there already, so this withdraws any other consent"
            if is_here
            else residency_conflicts.what_stays(place)
        )
        consent = MoveConsent.merge(told)
        consent.jurisdiction = place
        consent.notes = [note]
        return consent

    def _consent_to(self, place: str) -> bytes:
        """The consent names the present certificate's move, so the next move uses it up."""
        return f"{self._claims.moves} {place}\n".encode()

    def _has_consent(self, place: str) -> bool:
        settings = self._core.settings
        if settings.fleet.move_to and is_within(place, settings.fleet.move_to, self._site.trust.groups):
            return True
        try:
            return (settings.identity_dir / CONSENT_FILE).read_bytes() == self._consent_to(place)
        except OSError:
            return False

    # --- for the renewal -------------------------------------------------------------------------
    def wanted(self) -> SiteMove | None:
        """See ``MoveHandler``."""
        return self._cleared

    async def require_allowed(self, asker: Identity, move: SiteMove) -> None:
        """See ``MoveHandler``."""
        ordered = self._pending(asker)
        # An older site repeats the order without ``is_urgent``.
        if ordered is None or replace(move, is_urgent=ordered.is_urgent) != ordered:
            raise Refused("no admin's order for this move is known here")
        allowed = self._site.trust.jurisdictions
        if allowed and move.jurisdiction not in (*allowed, asker.claims.jurisdiction):
            raise Refused(f"sites may no longer be in {move.jurisdiction}")
        if (name := move.site_name) == asker.claims.name:
            return
        if clash := name_clash(move, self._joining.known_sites(), self._site.catalog.of_kind(SiteMove)):
            raise Refused(clash)
        if await self._joining.has_open_token(name):
            raise Refused(f"a join token for the name {name} is still valid, and its user would replace this site")

    async def prepare(self, after: Claims) -> None:
        """See ``MoveHandler``."""

        async def schedule() -> None:
            cleanup, _ = residency_conflicts.cleanup_for(self._core, after.jurisdiction)
            await asyncio.to_thread(schedule_cleanup, self._core.settings, cleanup)

        if residency_conflicts.is_crossed(self._claims, after):
            await schedule()
            self._core.lifecycle.close_later(schedule)  # to keep what arrives until the site has stopped
        entry = self._site.catalog.get(Key(MOVE, move_name(self._site.me)))
        admin = "an admin"  # after a restore, the order may be unknown or replaced
        if entry is not None and isinstance(entry.body, SiteMove) and entry.body.number == after.moves:
            admin = admin_title(entry.document.author, self._site.trust.admin_names())
        for key in PLACE:
            if (old := getattr(self._claims, key)) != (new := getattr(after, key)):
                decision = move_decision(f"{key} {old} -> {new}", admin, self._site.me)
                await self._audit.write(decision, int(wall_s() * 1000))

    def finish(self, after: Claims) -> None:
        """See ``MoveHandler``."""
        _log.info("restarting as %s (%s, %s, %s)", after.name, after.region, after.tier, after.jurisdiction)
        self._core.lifecycle.restart()

    # --- for the operator ------------------------------------------------------------------------
    async def answer(self, arguments: Mapping[str, Any], _: str) -> MoveEffects:
        """Answer the question ``move``: about the pending move, or about one to ``region`` and ``jurisdiction``."""
        claims = self._claims
        if not arguments:
            return MoveEffects(moves=claims.moves, waits_for=self._waits_for)
        region, place = str(arguments.get("region", "")), str(arguments.get("jurisdiction", ""))
        check_place(claims.name, region, claims.tier, place, ())
        after = replace(claims, region=region, jurisdiction=place)
        deletes = (
            await residency_conflicts.deletions(self._core, place)
            if residency_conflicts.is_crossed(claims, after)
            else []
        )
        obstacles = await self._obstacles(after, is_urgent=arguments.get("now") is True)
        return MoveEffects(moves=claims.moves, waits_for=obstacles, deletes=deletes)

    def checks(self) -> Iterator[Finding]:
        """Whether a move waits."""
        if self._waits_for:
            evidence = f"an admin has renamed or moved this site, but {'; '.join(self._waits_for)}"
            yield Finding(MOVE, "advice", evidence, f"to give it up: atoll site move {self._claims.name} --cancel")
