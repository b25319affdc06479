"""Shows and changes the trust log, for the operator."""

import base64
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from aiohttp import web

from agent.daemon.api.http_server import read_base64_list
from agent.daemon.api.json_bodies import answer, read_object
from agent.daemon.api.roles import LoginRoute, PageRoute
from agent.daemon.core.effect_runner import EffectRunner
from agent.daemon.core.findings import Audience, Finding, problem_if
from agent.daemon.core.state_machine_driver import Driver
from agent.daemon.trust.issuer_promotion import IssuerSetup
from agent.daemon.trust.retired_issuers import retired_issuers
from agent.drivers.mesh.client import MeshClient
from agent.drivers.system.clock import wall_s
from agent.foundation.errors import NotFound, Refused, UsageError
from agent.foundation.ids import ID_BYTES, SiteId, short
from agent.logic.identity.certificates import Identity
from agent.logic.identity.trust_log import TrustLog
from agent.logic.identity.trust_log_entries import read_entry
from agent.logic.site.gateway_view import policies
from agent.logic.site.site_events_and_effects import TrustSubmitted
from agent.wire.answers.status import TrustSummary
from agent.wire.answers.trust import (
    CertifiedSite,
    PackedIssuerRequest,
    RootCertificate,
    SubmittedEntries,
    SubmittedEntry,
    Trust,
    TrustEntries,
)
from agent.wire.membership_records import Endpoint
from agent.wire.mesh_calls import Declined, IssuerKeyOffer, IssuerKeyRequest

ENTRIES_PER_REQUEST_MAX = 64
"""An operator's change is one entry."""

CALL_TIMEOUT_S = 10.0
_MEND_FORK = (
    "look at the branches with `atoll trust`; then, where the root key is: `atoll trust mend --keep"
    " NUMBER --root-key FILE`. What each branch revokes holds meanwhile"
)


@dataclass(slots=True)
class AdminTrust:
    """Operations on one site's copy of the trust log."""

    trust_log: TrustLog
    driver: Driver
    effect_runner: EffectRunner
    mesh: MeshClient
    issuing: IssuerSetup
    expired: Callable[[], Sequence[tuple[Identity, Endpoint]]]
    """Sites that are off, and no longer members because their certificates have expired; they can still renew."""

    def trust(self) -> Trust:
        """``report`` of the log."""
        from agent.daemon.trust.log_report import report  # noqa: PLC0415 - loaded on first use

        site = self.driver.site
        names: dict[bytes, str] = {}
        certified: dict[bytes, list[str]] = {}
        sites: list[CertifiedSite] = []
        members, expired = site.swim.members(), [lapsed for lapsed, _ in self.expired()]
        here = {site.me, *(key for key, member in members.items() if member.state == "alive")}
        listed = {site.me, *members, *(identity.site for identity in expired)}
        reinstated = [identity for identity in site.identities.reinstated() if identity.site not in listed]
        for identity in (site.identity, *map(site.identities.get, members), *expired, *reinstated):
            if identity is not None:
                name = names[identity.site] = identity.claims.name
                certified.setdefault(identity.issuer, []).append(name)
                row = CertifiedSite(
                    id=identity.site.hex(), name=name, issuer=identity.issuer.hex(), self_=identity.site == site.me
                )
                if identity.site not in here:
                    row.is_away = True
                sites.append(row)
        for key in self.trust_log.revoked():
            if (gone := site.identities.known(SiteId(key))) is not None:
                names[key] = gone.claims.name
        named = {key: sorted(site_names) for key, site_names in certified.items()}
        found = Trust.merge(report(self.trust_log, names, named, policies(site)))
        retired = {key.hex() for key in retired_issuers(site)}
        for issuer in found.issuers:
            if issuer.id in retired:
                issuer.is_retired = True
        mine = self.issuing.issuer
        found.own_issuer = "" if mine is None else mine.hex()
        found.sites = sorted(sites, key=lambda row: row.name)
        return found

    def trust_entries(self) -> tuple[bytes, ...]:
        """Every entry known here, packed."""
        return self.trust_log.entries()

    async def submit_trust(self, entries: Sequence[bytes]) -> list[str]:
        """Append an operator's entries. Returns why each was refused; empty: it is stored and announced.

        Raises:
            Malformed: one does not decode. None is taken.
        """
        for entry in entries:
            read_entry(entry)
        token, future = self.effect_runner.expect()
        self.driver.feed(TrustSubmitted(token, tuple(entries)))
        return list(await future)

    async def issuer_request(self, site: SiteId | None) -> bytes:
        """The packed ``IssuerRequest`` of a member (None: of this site).

        Raises:
            NotFound: no such member. Unreachable: it does not answer. Refused: it does not want to.
        """
        if site is None or site == self.driver.site.me:
            return await self.issuing.request()
        member = self.driver.site.swim.members().get(site)
        if member is None:
            raise NotFound(
                f"no member {short(site)} is known here",
                mend="see atoll members; or run atoll issuer request at that site itself",
            )
        _, reply = await self.mesh.call(site, member.record.endpoint, IssuerKeyRequest(), CALL_TIMEOUT_S)
        if isinstance(reply, IssuerKeyOffer):
            return reply.request
        said = reply.reason if isinstance(reply, Declined) else "a response of another kind"
        raise Refused(f"{short(site)} does not offer an issuer key", why=said)

    # --- for status and doctor -------------------------------------------------------------------
    def summary(self) -> TrustSummary:
        """For ``atoll status``."""
        log = self.trust_log
        return TrustSummary(
            height=log.height,
            head=log.head.hex(),
            revoked=len(log.revoked()),
            forked_at=None if log.fork is None else log.fork.height,
            doubt=log.trouble,
        )

    def checks(self) -> Iterator[Finding]:
        """Whether the trust log is sound, and still admits this site."""
        log, site = self.trust_log, self.driver.site
        evidence = log.trouble or f"{log.height} entries, {len(log.revoked())} keys revoked"
        remedy = "let this site meet a member: it fetches what it lacks; check the disk"
        reasons = [f"the trust log may be older than it was: {log.trouble}"]
        yield Finding("trust-log", problem_if(log.trouble), evidence, remedy, reasons=reasons)
        reasons = [] if log.fork is None else [f"the trust log is forked at height {log.fork.height} and frozen"]
        yield Finding("trust-log-fork", problem_if(reasons), self._fork_text(), _MEND_FORK, "cluster", reasons=reasons)
        if trouble := self.issuing.trouble:
            yield Finding("issuer-key", "problem", trouble, "mend the identity directory", readers=~Audience.STATUS)
        if site.me in log.revoked():
            why = log.reasons().get(site.me, "")
            remedy = "to bring it back with its data, stop its agent and run atoll recover with a new token"
            reasons = [f"this site is revoked{f': {why}' if why else ''}"]
            yield Finding("revoked", "problem", "it is revoked", remedy, title="this site", reasons=reasons)
        elif site.identity.issuer in log.revoked():
            evidence = "this site's certificate is by an issuer that was removed"
            yield Finding("removed-issuer", "problem", evidence, readers=Audience.STATUS)

    def _fork_text(self) -> str:
        fork = self.trust_log.fork
        if fork is None:
            return "there is none"
        from agent.daemon.trust.log_report import day  # noqa: PLC0415 - loaded on first use

        stamps = [read_entry(branch.entries[0])[0].content.at_ms / 1000 for branch in fork.branches]
        when = ", ".join(day(at) for at in sorted(stamps) if at <= wall_s() + 86_400)
        return (
            f"{len(fork.branches)} entries of height {fork.height} are signed ({when}): the log is"
            " frozen, and somebody may have copied a key"
        )

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def show(_: web.Request) -> web.Response:
            return answer(self.trust())

        async def root_certificate(_: web.Request) -> web.Response:
            return answer(RootCertificate(certificate=self.trust_log.root.hex()))

        async def entries(_: web.Request) -> web.Response:
            found = self.trust_entries()
            return answer(TrustEntries(entries=[base64.b64encode(entry).decode() for entry in found]))

        async def submit(request: web.Request) -> web.Response:
            body = await read_object(request)
            reasons = await self.submit_trust(read_base64_list(body, "entries", ENTRIES_PER_REQUEST_MAX))
            return answer(SubmittedEntries(results=[SubmittedEntry(accepted=not why, reason=why) for why in reasons]))

        async def issuer_request(request: web.Request) -> web.Response:
            given = (await read_object(request)).get("site", "")
            site = None
            if given:
                try:
                    site = SiteId(bytes.fromhex(given))
                except (TypeError, ValueError):
                    site = SiteId(b"")
                if len(site) != ID_BYTES:
                    raise UsageError("site: expected the 64 hex digits of a site's id")
            packed = await self.issuer_request(site)
            return answer(PackedIssuerRequest(request=base64.b64encode(packed).decode()))

        return [
            PageRoute("admin", web.get("/1/trust", show)),
            LoginRoute("viewer", web.get("/1/root-certificate", root_certificate)),
            LoginRoute("admin", web.get("/1/trust/entries", entries)),
            LoginRoute("admin", web.post("/1/trust/entries", submit)),
            web.post("/1/trust/issuer-request", issuer_request),
        ]
