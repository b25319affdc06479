"""Commands that change a site: take signed catalog documents, leave and stop."""

import asyncio
import base64
from collections.abc import Mapping, Sequence

from aiohttp import web

from agent.config.layers import problems_of_document
from agent.daemon.api.http_server import read_base64_list
from agent.daemon.api.json_bodies import answer, read_object
from agent.daemon.api.logins import record_for_login
from agent.daemon.api.roles import LoginRoute, Logins
from agent.daemon.core.feature_interface import Core
from agent.daemon.health.publisher_preflight import find_publisher, name_older_sites, require_placeable, sites_missing
from agent.drivers.system.clock import wall_s
from agent.foundation.errors import UsageError
from agent.logic.catalog.document_lifetime import is_withdrawn
from agent.logic.catalog.settings_documents import values_of
from agent.logic.identity.document_signing import check_author, labels_of
from agent.logic.identity.jurisdiction_parsing import check_labels, zones_of
from agent.logic.identity.publishers import holder_of
from agent.logic.site.long_site_lists import require_readable
from agent.logic.site.site_events_and_effects import LeaveRequested, Submitted
from agent.wire.answers.catalog import NextStamp, SignerTerms, SubmittedDocument, SubmittedDocuments
from agent.wire.answers.health import Done
from agent.wire.answers.status import Clock
from agent.wire.catalog_documents import Document, FleetSettings, Scope, Stamp, Submitter
from agent.wire.documents.application import ApplicationEntry, EntryToken
from agent.wire.documents.kinds import BODIES, key_of
from agent.wire.limits import DOCUMENT_BYTES_MAX, DOCUMENTS_PER_REQUEST_MAX
from agent.wire.messagepack_codec import unpack

STOP_GRACE_S = 0.2
SIGNERS: Logins = ("invited", "reviewer", "submitter", "publisher")
"""What each may change follows from the signature of the document, as at the admin socket."""
APPLICATION_BODIES = (ApplicationEntry, EntryToken, Scope)


class AdminCommands:
    """Carries out the operator's commands at one site."""

    def __init__(self, core: Core) -> None:
        self._core = core

    def stamp(self) -> Stamp:
        """A stamp newer than every document seen here, for the next document an admin signs.

        Raises:
            Refused: this site's clock is too far from the members': they would refuse the document.
        """
        return self._core.site.next_stamp(int(wall_s() * 1000))

    def clock(self) -> Clock:
        """This site's clock beside the members'."""
        site = self._core.site
        return Clock(clock_ahead_s=round(site.clock_ahead_s, 1), clocks_heard=site.clocks_heard)

    async def submit(self, documents: Sequence[bytes]) -> list[SubmittedDocument]:
        """Take documents (``messagepack_codec.pack`` of a ``Document``) that an admin signed.

        Returns:
            One for each, in order. Stored durably and announced when this returns.

        Raises:
            Malformed: a document does not decode. None is taken.
            Refused: a signature is not an admin's, the stamp lies in the future, or a living member could not
                read it. None is taken.
        """
        decoded = [unpack(Document, data, 2 * DOCUMENT_BYTES_MAX) for data in documents]
        bodies = [self._core.site.state_sync.check(document) for document in decoded]
        zones = self._zones()
        site = self._core.site
        # What is only signed again, or withdrawn, must not fail because the cluster has changed since.
        orphans = {orphan.body for orphan, _ in site.removed_keys.orphans}
        new = [
            (document, body)
            for document, body in zip(decoded, bodies, strict=True)
            if document.body not in orphans
            and not ((known := site.catalog.get(key_of(body))) and known.document.body == document.body)
        ]
        for document, body in new:
            if site.state_sync.is_publishers(document, body):
                require_placeable(site, body)
            check_labels(() if is_withdrawn(body) else labels_of(body), zones)
            if isinstance(body, FleetSettings):  # a secret could never be removed from the catalog
                for problem in problems_of_document(values_of(body)):
                    raise UsageError(f"settings.{body.name} cannot be published", why=problem.told)
        require_readable(new, site.swim, site.identities)
        token, future = self._core.effect_runner.expect()
        self._core.driver.feed(Submitted(token, tuple(decoded)))
        errors = await future
        rows = [
            SubmittedDocument(kind=key_of(body).kind, name=key_of(body).name, accepted=not error, reason=error)
            for body, error in zip(bodies, errors, strict=True)
        ]
        for row, document, body in zip(rows, decoded, bodies, strict=True):
            if site.state_sync.is_publishers(document, body) and (older := sites_missing(site, body)):
                row.too_old = older
        # A script's next request may rely on a new token, a revocation or a limit.
        for_gateway = [row for row, body in zip(rows, bodies, strict=True) if isinstance(body, APPLICATION_BODIES)]
        if for_gateway and (inference := self._core.effect_runner.inference) is not None:
            is_in_force = await inference.tell_applications()
            for row in for_gateway:
                row.is_in_force = is_in_force
        return rows

    def check_intent(self, author: bytes, kind: str, labels: Sequence[str]) -> None:
        """Raise now what ``submit`` would raise for a document's author (empty: not known yet) and labels."""
        site = self._core.site
        if author:
            holder = holder_of(author, site.catalog, int(wall_s() * 1000))
            check_author(author, kind, site.trust.signers(), site.catalog.of_kind(Submitter), holder)
        check_labels(labels, self._zones())

    def signer_scope(self, author: bytes, query: Mapping[str, str]) -> SignerTerms:
        """Describe the author's limits; raises as ``find_publisher``."""
        site = self._core.site
        terms = SignerTerms(is_behind=site.is_behind)
        if (publisher := find_publisher(site, author, query, int(wall_s() * 1000))) is not None:
            terms.publisher = base64.b64encode(BODIES.pack(publisher)).decode()
            terms.too_old = name_older_sites(site)
        return terms

    def _zones(self) -> set[str]:
        """Those of the trust log and of the members, because sites admitted by earlier versions may have any."""
        site = self._core.site
        known = (site.identity, *(site.identities.get(member) for member in site.swim.members()))
        places = {identity.claims.jurisdiction for identity in known if identity is not None}
        return {*zones_of(site.trust.jurisdictions, site.trust.groups), *places}

    async def leave(self) -> None:
        """Say goodbye to the members, then stop. Returns when the goodbye is sent."""
        self._core.driver.feed(LeaveRequested())
        await asyncio.sleep(STOP_GRACE_S)
        self._core.lifecycle.stop()

    async def stop(self) -> None:
        """Begin to stop; returns at once, so that the answer reaches the operator."""
        asyncio.get_running_loop().call_later(STOP_GRACE_S, self._core.lifecycle.stop)

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def stamp(request: web.Request) -> web.Response:
            scope = SignerTerms()
            if kind := request.query.get("kind"):
                try:
                    author = bytes.fromhex(request.query.get("author", ""))
                except ValueError:
                    raise UsageError("author: expected the id of a key in hex") from None
                self.check_intent(author, kind, request.query.get("labels", "").split())
                scope = self.signer_scope(author, request.query)
            found = self.stamp()
            return answer(NextStamp.merge(NextStamp(wall_ms=found.wall_ms, count=found.count), self.clock(), scope))

        async def submit(request: web.Request) -> web.Response:
            body = await read_object(request)
            documents = read_base64_list(body, "documents", DOCUMENTS_PER_REQUEST_MAX)
            results = await self.submit(documents)
            record_for_login(request, *(f"change {row.kind} {row.name}" for row in results if row.accepted))
            return answer(SubmittedDocuments(results=results))

        async def leave(_: web.Request) -> web.Response:
            await self.leave()
            return answer(Done())

        async def stop(_: web.Request) -> web.Response:
            await self.stop()
            return answer(Done())

        return [
            LoginRoute(SIGNERS, web.get("/1/stamp", stamp)),
            LoginRoute(SIGNERS, web.post("/1/documents", submit)),
            web.post("/1/leave", leave),
            web.post("/1/stop", stop),
        ]
