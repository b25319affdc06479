"""How far each site has downloaded its models, or the package of an upgrade, and what other models wait for.

Sites are asked only while somebody looks, so this costs no gossip.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from operator import attrgetter
from typing import Any

from aiohttp import web

from agent.daemon.api.data_provenance import no_data
from agent.daemon.api.json_bodies import answer
from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.api.roles import PageRoute
from agent.daemon.api.site_listing import LISTED_MAX
from agent.daemon.core.site_names import living_names
from agent.daemon.core.site_questions import SiteQuestions
from agent.daemon.models.cluster_request_stats import MODELS_TOLD_MAX, WAIT_S
from agent.daemon.models.download_rows import SiteRows, mark_upload_limits, read_site_rows
from agent.daemon.models.own_downloads import measure_download
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import NotFound
from agent.foundation.fleet_answers import FleetAnswers
from agent.foundation.ids import short
from agent.logic.catalog.deployment_site_matching import place_of, selects
from agent.logic.site.site import Site
from agent.wire.answers.downloads import DownloadList, PendingModel, SiteDownloads, UnservedModel
from agent.wire.answers.site_download import Download
from agent.wire.catalog_documents import Deployment, Key, ModelVersion
from agent.wire.gateway_control_messages import base_key, model_key
from agent.wire.limits import OLDER_BLOB_BYTES_MAX
from agent.wire.membership_records import Stage
from agent.wire.questions import DOWNLOADS, NOTHING

FRESH_S, SITES_PER_S = 2.0, 20
"""Answers are used again for this time, or for longer if there are many, since a page reads them every second."""
QUIET_S = 30.0
"""A page that may be open all day asks the sites only so often while none of them receives anything."""


class Downloads:
    """Answers for this site, and collects the answers of the others."""

    def __init__(
        self,
        site: Site,
        blobs: BlobStore,
        questions: SiteQuestions,
        upload_limit: Callable[[], int],
        why_waiting: Callable[[bytes], str],
    ) -> None:
        """``upload_limit`` returns the present ``serving.blob_bytes_per_s``; ``why_waiting`` is that of ``Workers``."""
        self._why_waiting = why_waiting
        self._upload_limit = upload_limit
        self._site = site
        self._blobs = blobs
        self._questions = questions
        self._heard = FleetAnswers[SiteRows]()
        self._fresh_until = self._quiet_until = 0.0
        self._asking = asyncio.Lock()

    async def answer(self, _: Mapping[str, Any], by: str) -> SiteDownloads:  # noqa: ARG002 - the same for all
        """Tell what this site is fetching, and what its other models wait for."""
        site = self._site
        rows = await self.measure_models()
        if missing := site.upgrade.missing_package(monotonic_s()):
            release, build, waits = missing
            row = self._begin_row(release.kind, release.name, release.version, build.bytes, waits=waits)
            rows.append(await measure_download(row, self._blobs, [build.manifest]))
        unserved = [
            UnservedModel(name=item.version.name, version=item.version.version, reason=reason)
            for key, item in site.site_models.items.items()
            if item.version.kind.needs_upstream or item.version.kind.engine
            # A model stays ready while its requests wait here for its engine.
            if (reason := item.reason if item.is_delayed else self._why_waiting(key))
        ]
        return SiteDownloads(
            downloads=rows,
            unserved=unserved[:MODELS_TOLD_MAX],
            pending=[*islice(self._list_pending(), MODELS_TOLD_MAX)],
            source_id=short(site.me),
            upload_bytes_per_s=self._upload_limit(),
        )

    async def measure_models(self) -> list[Download]:
        """Return this site's downloads of models."""
        models, rows = self._site.site_models, []
        for key, item in [entry for entry in models.items.items() if entry[1].needs_fetch][:MODELS_TOLD_MAX]:
            model = item.version
            row = self._begin_row("model", model.name, model.version, model.bytes, waits=item.is_put_off)
            if item.is_put_off:
                row.resumes_in_s = int(models.paused_for_s(key, monotonic_s()))
            rows.append(await measure_download(row, self._blobs, model.blobs, item.reason if item.failures else ""))
        return rows

    def _begin_row(self, kind: str, name: str, version: str, total_bytes: int, *, waits: bool) -> Download:
        hours = self._site.settings.transfer_hours if waits else ""
        return Download(kind=kind, name=name, version=version, bytes=0, total_bytes=total_bytes, waits_for_hours=hours)

    def _list_pending(self) -> Iterator[PendingModel]:
        items, rollouts = self._site.site_models.items, self._site.site_blobs.rollouts
        for item in items.values():
            if item.stage in ("held", "loading"):
                model = item.version
                # An engine reports its load as a delay, and an adapter that of its base.
                has_engine = bool(model.kind.engine) or model.kind.is_adapter
                base = items.get(base_key(model), item) if model.kind.is_adapter else item
                is_working = item.stage == "loading" and (not item.is_delayed or has_engine) and not base.awaits_pushes
                yield PendingModel(
                    name=model.name, version=model.version, state="loading", reason=item.reason, is_working=is_working
                )
        for deployment in rollouts.running():
            name, version, part = deployment.model, deployment.version, rollouts.part_in(deployment)
            if part is not None and part.state.stage is Stage.WAITING and model_key(name, version) not in items:
                reason = f"for its wave; see atoll rollout status {name}"
                yield PendingModel(name=name, version=version, state="waiting", reason=reason, is_working=False)

    async def of_fleet(
        self, kind: str, name: str, *, is_only_here: bool = False, is_background: bool = False
    ) -> DownloadList:
        """Collect the downloads of one ``kind``; an empty ``name`` matches all."""
        sites = [self._site.identity.claims.name, *([] if is_only_here else living_names(self._site))]
        if len(sites) > LISTED_MAX:
            lacking = self._lacking(name)
            sites.sort(key=lambda site: site not in lacking)
        asked = sites[:LISTED_MAX]
        offline = [] if is_only_here else self._questions.list_offline()
        async with self._asking:
            if not is_background or monotonic_s() >= self._quiet_until:
                await self._ask(asked, offline)
                is_quiet = not any(row.bytes_per_s for told in self._heard.answers.values() for row in told.downloads)
                self._quiet_until = monotonic_s() + QUIET_S if is_quiet and not is_only_here else 0.0
        found = self._heard.select(sites + offline)
        rows = [row for row in mark_upload_limits(found.answers) if row.kind == kind]
        self._mark_older_releases(rows)
        pending = [row for told in found.answers.values() for row in told.pending if kind == "model"]
        unserved = [row for told in found.answers.values() for row in told.unserved if kind == "model"]
        return DownloadList(
            downloads=sorted((row for row in rows if name in ("", row.name)), key=attrgetter("site")),
            unserved=sorted((row for row in unserved if name in ("", row.name)), key=attrgetter("site")),
            pending=sorted((row for row in pending if name in ("", row.name)), key=attrgetter("site")),
            silent=[site for site in asked if site not in found.answers],
            not_asked=len(sites) - len(asked),
            unanswered=found.list_unanswered(),
        )

    def _mark_older_releases(self, rows: list[Download]) -> None:
        """Sites of earlier releases keep trying a file that is too large for them, and do not say so."""
        older = [row for row in rows if row.received_bytes is None and row.total_bytes > OLDER_BLOB_BYTES_MAX]
        too_large = set(filter(self._has_large_file, {f"{row.name}:{row.version}" for row in older}))
        for row in older:
            if f"{row.name}:{row.version}" in too_large:
                row.waits_for = "older release"
                row.why = f"it needs an upgrade: its release takes files of up to {OLDER_BLOB_BYTES_MAX >> 30} GiB"

    def _has_large_file(self, model: str) -> bool:
        """Whether this site has a file of the version that earlier releases refuse."""
        entry = self._site.catalog.get(Key("model", model))
        if entry is not None and isinstance(version := entry.body, ModelVersion):
            for digest in version.blobs:
                with suppress(NotFound):
                    if self._blobs.size(digest) > OLDER_BLOB_BYTES_MAX:
                        return True
        return False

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

        async def ask(site: str) -> SiteRows:
            return read_site_rows(await self._questions.ask(site, DOWNLOADS, NOTHING), site)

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
            kind, name = request.query.get("kind", "model"), request.query.get("name", "")
            is_only_here, is_background = (request.query.get(key) == "1" for key in ("here", "background"))
            return answer(await self.of_fleet(kind, name, is_only_here=is_only_here, is_background=is_background))

        return [PageRoute("viewer", web.get("/1/downloads", no_data(show)))]
