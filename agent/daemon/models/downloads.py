"""How far each site has downloaded its models, or the package of an upgrade, and which models wait for their server.

Sites are asked only while somebody looks, so this costs no gossip.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Any, NamedTuple, TypeVar

from aiohttp import web

from agent.daemon.api.data_provenance import no_data
from agent.daemon.api.json_bodies import answer
from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.api.roles import PageRoute
from agent.daemon.api.site_listing import LISTED_MAX
from agent.daemon.core.site_names import living_names
from agent.daemon.core.site_questions import SiteQuestions
from agent.daemon.models.cluster_request_stats import MODELS_TOLD_MAX, WAIT_S
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError
from agent.foundation.fleet_answers import FleetAnswers
from agent.foundation.ids import Digest
from agent.logic.catalog.deployment_site_matching import place_of, selects
from agent.logic.site.site import Site
from agent.wire.answers.downloads import Download, DownloadList, SiteDownloads, UnservedModel
from agent.wire.catalog_documents import Deployment, Key
from agent.wire.gateway_control_messages import model_key
from agent.wire.limits import CHUNK_BYTES
from agent.wire.questions import DOWNLOADS, NOTHING

FRESH_S, SITES_PER_S = 2.0, 20
"""Answers are used again for this time, or for longer if there are many, since a page reads them every second."""
_TYPES = {"kind": str, "name": str, "version": str, "bytes": int, "total_bytes": int, "waits_for_hours": str}
_UNSERVED_TYPES = {"name": str, "version": str, "reason": str}
Row = TypeVar("Row", Download, UnservedModel)


class _SiteRows(NamedTuple):
    """The well-formed rows of a site's answer."""

    downloads: list[Download]
    unserved: list[UnservedModel]


class Downloads:
    """Answers for this site, and collects the answers of the others."""

    def __init__(self, site: Site, blobs: BlobStore, questions: SiteQuestions) -> None:
        self._site = site
        self._blobs = blobs
        self._questions = questions
        self._heard = FleetAnswers[_SiteRows]()
        self._fresh_until = 0.0
        self._asking = asyncio.Lock()

    async def answer(self, _: Mapping[str, Any], by: str) -> SiteDownloads:  # noqa: ARG002 - the same for all
        """Tell what this site is fetching, and which of its models wait for their server."""
        site = self._site
        rows: list[Download] = []

        async def add(kind: str, name: str, version: str, files: Iterable[Digest], total: int, *, waits: bool) -> None:
            done = await asyncio.to_thread(bytes_here, self._blobs, files)
            rows.append(
                Download(
                    kind=kind,
                    name=name,
                    version=version,
                    bytes=min(done, total or done),
                    total_bytes=total,
                    waits_for_hours=site.settings.transfer_hours if waits else "",
                )
            )

        for item in [item for item in site.site_models.items.values() if item.needs_fetch][:MODELS_TOLD_MAX]:
            model = item.version
            await add("model", model.name, model.version, model.blobs, model.bytes, waits=item.is_put_off)
            if item.is_put_off:
                key = model_key(model.name, model.version)
                rows[-1].resumes_in_s = int(site.site_models.paused_for_s(key, monotonic_s()))
        if missing := site.upgrade.missing_package(monotonic_s()):
            release, build, waits = missing
            await add(release.kind, release.name, release.version, [build.manifest], build.bytes, waits=waits)
        unserved = [
            UnservedModel(name=item.version.name, version=item.version.version, reason=item.reason)
            for item in site.site_models.items.values()
            if item.is_delayed and (item.version.kind.needs_upstream or item.version.kind.needs_llama_server)
        ]
        return SiteDownloads(downloads=rows, unserved=unserved[:MODELS_TOLD_MAX])

    async def of_fleet(self, kind: str, name: str) -> DownloadList:
        """Collect the downloads of one ``kind``; an empty ``name`` matches all."""
        sites = [self._site.identity.claims.name, *living_names(self._site)]
        if len(sites) > LISTED_MAX:
            lacking = self._lacking(name)
            sites.sort(key=lambda site: site not in lacking)
        asked = sites[:LISTED_MAX]
        offline = self._questions.list_offline()
        async with self._asking:
            await self._ask(asked, offline)
        found = self._heard.select(sites + offline)
        rows = [row for told in found.answers.values() for row in told.downloads if row.kind == kind]
        unserved = [row for told in found.answers.values() for row in told.unserved if kind == "model"]
        return DownloadList(
            downloads=sorted((row for row in rows if name in ("", row.name)), key=attrgetter("site")),
            unserved=sorted((row for row in unserved if name in ("", row.name)), key=attrgetter("site")),
            silent=[site for site in asked if site not in found.answers],
            not_asked=len(sites) - len(asked),
            unanswered=found.list_unanswered(),
        )

    def _lacking(self, model: str) -> set[str]:
        """The members that the model's deployment selects, and that do not serve its version yet."""
        site = self._site
        entry = site.catalog.get(Key("deployment", model))
        if entry is None or not isinstance(deployment := entry.body, Deployment):
            return set()
        key = model_key(model, deployment.version)
        others = (
            site.identities.get(member.site) for member in site.swim.members().values() if key not in member.ready
        )
        places = (place_of(identity.claims) for identity in others if identity)
        return {place.name for place in places if selects(deployment, (), place, site.identities.groups)}

    async def _ask(self, sites: list[str], offline: list[str]) -> None:
        """Add to ``_heard`` the sites that have not been tried lately."""
        began_at = monotonic_s()
        if began_at >= self._fresh_until:
            self._heard = FleetAnswers()
            self._fresh_until = began_at + max(FRESH_S, len(sites) / SITES_PER_S)
        tried = {*self._heard.answers, *self._heard.failures, *self._heard.not_asked}

        async def ask(site: str) -> _SiteRows:
            reply = await self._questions.ask(site, DOWNLOADS, NOTHING)
            return _SiteRows(
                _read_rows(reply.downloads, Download, _TYPES, site),
                _read_rows(reply.unserved, UnservedModel, _UNSERVED_TYPES, site),
            )

        untried = [site for site in sites if site not in tried]
        found = await ask_fleet(untried, ask, offline=set(offline) - tried, wait_s=WAIT_S)
        self._heard.answers |= found.answers
        self._heard.failures |= found.failures
        self._heard.not_asked += found.not_asked
        # Otherwise each caller in the queue would wait for a silent site again.
        self._fresh_until += monotonic_s() - began_at

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def show(request: web.Request) -> web.Response:
            return answer(await self.of_fleet(request.query.get("kind", "model"), request.query.get("name", "")))

        return [PageRoute("viewer", web.get("/1/downloads", no_data(show)))]


def bytes_here(blobs: BlobStore, files: Iterable[Digest]) -> int:
    """Count the verified chunks on disk, so that the figure holds across pauses and restarts. Blocks."""
    total = 0
    for digest in files:
        with suppress(AtollError):  # its download has not begun
            chunks = int.from_bytes(blobs.read_map(digest), "little").bit_count()
            total += min(chunks * CHUNK_BYTES, blobs.manifest(digest).bytes)
    return total


def _read_rows(rows: Sequence[object], row_type: type[Row], types: Mapping[str, type], site: str) -> list[Row]:
    """Return the well-formed rows of another site's answer, with its name."""
    return [
        row_type.read(row | {"site": site})
        for row in rows[: MODELS_TOLD_MAX + 1]
        if isinstance(row, dict) and all(type(row.get(key)) is kind for key, kind in types.items())
    ]
