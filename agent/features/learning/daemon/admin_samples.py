"""Gives this site's samples to admins and labellers, on record.

In the routes for labellers, ``NAME@SITE`` is a data set of another site, which answers the question ``samples``.
"""

import asyncio
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from itertools import accumulate
from typing import Any
from urllib.parse import urlencode

import orjson
from aiohttp import web

from agent.config.data_origins import source_origins
from agent.config.sections.people import is_listed
from agent.config.settings import SiteSettings
from agent.daemon.api.json_bodies import Json, answer, read_object
from agent.daemon.api.requester import Requester, requester_of
from agent.daemon.api.roles import PageRoute
from agent.daemon.audit.access_log import AccessLog
from agent.daemon.core.feature_interface import Core
from agent.features.learning.daemon.comparisons import sample_origins
from agent.features.learning.daemon.supervisor import LearningSupervisor
from agent.features.learning.logic.answers import (
    CountsByDataset,
    Forgotten,
    Labelled,
    ListedSample,
    SampleCounts,
    SamplePage,
    Settled,
)
from agent.features.learning.logic.learning_routes import SampleRoute
from agent.foundation.errors import AtollError, Busy, NotFound, Refused, StoreFault, UsageError
from agent.logic.bundles.column_kinds import column_name
from agent.wire.origin import Origin
from agent.wire.questions import SAMPLES

SENT_BYTES_MAX = 16 << 10
"""Of a list for another site, beyond its first sample: a minute's work, so that little leaves that nobody looks at."""


class AdminSamples:
    """Serves each ``SampleRoute``."""

    def __init__(self, core: Core, supervisor: LearningSupervisor, access: AccessLog) -> None:
        self._core, self._supervisor, self._access = core, supervisor, access

    def routes(self) -> list[web.RouteDef]:
        """Return them, and ``GET /1/samples`` with the counts of each data set."""
        handlers = {
            SampleRoute.LIST: self._list,
            SampleRoute.PICTURE: self._picture,
            SampleRoute.LABELS: self._label_anywhere,
            SampleRoute.KEYS: self._read,
            SampleRoute.FEEDBACK: self._label,
            SampleRoute.READINGS: self._read,
            SampleRoute.PERIODS: self._keep_periods,
            SampleRoute.SETTLE: self._settle,
            SampleRoute.FORGET: self._forget,
            SampleRoute.RELEASE: self._release,
        }
        routes = [
            PageRoute("labeller", web.get("/1/samples", self._counts)),
            web.post("/1/samples/{name}/access", self._record_copy),
        ]
        for declared in SampleRoute:
            route = web.route(declared.method, declared.path, handlers[declared])
            routes.append(PageRoute(declared.role, route, logins=()) if declared.role else route)
        return routes

    async def answer_site(self, arguments: Mapping[str, Any], _: str) -> Json:
        """Answer another site's web UI, which gets no more than a labeller does."""
        if "dataset" not in arguments:
            return self._list_datasets_for_site()
        settings = self._core.settings
        status = self._supervisor.status
        access = self._access
        name = str(arguments["dataset"])
        requester = access.admit(settings, "datasets", name)
        require_collecting(self._core.settings, name)
        if name not in status["datasets"]:  # the origins of its samples are not known yet
            raise Busy("the dataset is not open", mend="try again")
        origins = [*sample_origins(self._core, status, name)]
        access.require_within(requester, origins)
        match arguments:
            case {"labels": labels}:
                path = SampleRoute.LABELS.path.format(name=name)
                return await self._store_labels(requester, name, path, {"labels": labels})
            case {"picture": str(sample)} if sample.replace("-", "").isalnum():
                size = "small" if settings.membership.link == "metered" else "large"
                path = SampleRoute.PICTURE.path.format(name=name, id=sample)
                jpeg, _ = await self._supervisor.exchange("GET", f"{path}?preview={size}", b"")
                await access.record_read(requester, name, "viewed")
                content: Json = {"jpeg": b64encode(jpeg).decode()}
            case {"labeller": str(labeller), "skip": str(skip)}:
                path = SampleRoute.LIST.path.format(name=name)
                query = urlencode({"labeller": labeller, "skip": skip})
                content = page = await self._listed(requester, name, f"{path}?{query}")
                samples = page.samples
                if not samples:
                    return content
                running_bytes = accumulate(len(orjson.dumps(sample)) for sample in samples[1:])
                sent_count = 1 + sum(total <= SENT_BYTES_MAX for total in running_bytes)
                del samples[sent_count:]
                for sent in samples:  # the worker's last report may be older than these samples
                    origins += self._origins_of(name, sent)
            case _:
                raise UsageError("expected labels, the id of an image, or labeller and skip")
        await access.record_sending(requester, f"samples of {name}", origins, content)
        return content

    def _list_datasets_for_site(self) -> dict[str, SampleCounts]:
        """Return the counts of each data set whose samples the asking site may get."""
        settings = self._core.settings
        status = self._supervisor.status
        requester = self._access.admit(settings, "datasets", None)
        counts = {}
        for name in status["datasets"]:
            if not is_listed(name, settings.remote_access.datasets):
                continue
            origins = sample_origins(self._core, status, name)
            if self._access.may_get(requester, origins):
                counts[name] = self._counts_of(name)
        return counts

    def _origins_of(self, name: str, sample: ListedSample) -> list[Origin]:
        stored: list[dict[str, Any]] = [row | {"residency": tuple(row["residency"])} for row in sample.derives_from]
        origins = [Origin(**fields) for fields in stored]
        origins += [origin for origin in source_origins(self._core.settings) if origin.name == sample.source]
        if not (origins or self._core.settings.datasets[name].residency):
            what = f"dataset {name} has samples of an earlier release, which did not record where they may be"
            raise Refused(what, mend="give the dataset a residency")
        return origins

    async def _ask_other_site(self, request: web.Request, **arguments: object) -> Json | None:
        """Return None if the data set is this site's."""
        name, site = self._access.locate(request.match_info["name"])
        if not site:
            return None
        requester, arguments = await self._requester(request), arguments | {"dataset": name}
        return await self._access.ask_for(requester, self._core.questions, site, SAMPLES, arguments)

    def _counts_of(self, name: str) -> SampleCounts:
        status = SampleCounts.read(self._supervisor.status["datasets"][name])
        return SampleCounts(
            model=status.model, samples=status.samples, labelled=status.labelled, model_labelled=status.model_labelled
        )

    async def _counts(self, request: web.Request) -> web.Response:
        requester, datasets = await requester_of(request), self._supervisor.status["datasets"]
        if site := self._access.locate(requester.dataset or f"@{request.query.get('site', '')}")[1]:
            found = await self._access.ask_for(requester, self._core.questions, site, SAMPLES, {})
            datasets = {f"{name}@{site}": counts for name, counts in found.items()}
        elif not requester.is_admin:
            datasets = {name: self._counts_of(name) for name in datasets}
        return answer(
            CountsByDataset(datasets={name: row for name, row in datasets.items() if requester.dataset in ("", name)})
        )

    async def _list(self, request: web.Request) -> web.Response:
        query = request.query
        if listed := await self._ask_other_site(
            request, labeller=query.get("labeller", ""), skip=query.get("skip", "0")
        ):
            return answer(SamplePage.read(listed))
        name, requester = await self._admit(request)
        return answer(await self._listed(requester, name, request.raw_path))

    async def _listed(self, requester: Requester, name: str, path: str) -> SamplePage:
        listed = SamplePage.read(await self._supervisor.call("GET", path))
        if listed.samples:
            await self._access.record_read(requester, name, "viewed")
        person = column_name(self._core.settings.datasets[name].person)
        for sample in () if requester.is_admin else listed.samples:
            sample.request = sample.body_id = sample.keys_ = None
            if sample.cells:
                sample.cells = {key: cell for key, cell in sample.cells.items() if column_name(key) != person}
        return listed

    async def _picture(self, request: web.Request) -> web.Response:
        if found := await self._ask_other_site(request, picture=request.match_info["id"]):
            return web.Response(body=b64decode(found["jpeg"]), content_type="image/jpeg")
        return await self._read(request)

    async def _read(self, request: web.Request) -> web.Response:
        name, requester = await self._admit(request)
        body, kind = await self._supervisor.exchange("GET", request.raw_path, b"")
        await self._access.record_read(requester, name, "viewed")
        return web.Response(body=body, content_type=kind)

    async def _label_anywhere(self, request: web.Request) -> web.Response:
        if "@" in request.match_info["name"] and (
            done := await self._ask_other_site(request, **await read_object(request, ("labels",)))
        ):
            return answer(Labelled.read(done))
        return await self._label(request)

    async def _label(self, request: web.Request) -> web.Response:
        name, requester = await self._admit(request)
        body = await read_object(request, ("labels", "is_import", "is_trial") if requester.is_admin else ("labels",))
        return answer(await self._store_labels(requester, name, request.raw_path, body))

    async def _store_labels(self, requester: Requester, name: str, path: str, body: Mapping[str, Any]) -> Labelled:
        # A trial comes first, so that labels which are refused leave no entry.
        done = Labelled.read(await self._supervisor.call("POST", path, {**body, "is_trial": True}))
        if not body.get("is_trial") and (labels := body.get("labels")):
            is_single = len(labels) == done.labelled == 1
            detail = f"sample {next(iter(labels))}" if is_single else f"{len(labels)} labels"
            await self._access.record(requester, name, "labelled", detail)
            done = Labelled.read(await self._supervisor.call("POST", path, body))
        return done

    async def _record_copy(self, request: web.Request) -> web.Response:
        """A command calls this before it copies samples to a file."""
        action = (await read_object(request, ("action",))).get("action")
        if action not in ("exported", "backed up"):
            raise UsageError("action: expected 'exported' or 'backed up'")
        if (name := request.match_info["name"]) not in self._supervisor.abandoned:
            require_collecting(self._core.settings, name)
        await self._access.record(await requester_of(request), name, action)
        return answer({})

    async def _keep_periods(self, request: web.Request) -> web.Response:
        name, requester = await self._admit(request)
        body = await read_object(request, ("periods", "source"))
        await self._access.record(requester, name, "labelled", "the readings that come after their log")
        return answer(await self._supervisor.call("POST", request.raw_path, body))

    async def _settle(self, request: web.Request) -> web.Response:
        name, requester = await self._admit(request)
        body = await read_object(request, ("ids", "until"))
        await self._access.record(requester, name, "labelled", f"{len(body.get('ids', ()))} readings by a complete log")
        return answer(Settled.read(await self._supervisor.call("POST", request.raw_path, body)))

    async def _release(self, request: web.Request) -> web.Response:
        name, requester = request.match_info["name"], await self._requester(request)
        if name not in self._supervisor.abandoned:
            require_collecting(self._core.settings, name)
        await self._access.record(requester, name, "released")
        await self._supervisor.repeat_erasures()
        return answer(await self._supervisor.call("POST", request.raw_path, {}))

    async def _requester(self, request: web.Request) -> Requester:
        requester = await requester_of(request)
        if requester.dataset not in ("", request.match_info["name"]):
            raise Refused(f"your link is only for dataset {requester.dataset}", mend="ask for a link to this one")
        return requester

    async def _admit(self, request: web.Request) -> tuple[str, Requester]:
        name, requester = request.match_info["name"], await self._requester(request)
        require_collecting(self._core.settings, name)
        return name, requester

    async def _forget(self, request: web.Request) -> web.Response:
        from agent.features.learning.daemon.erasure import Erasure  # noqa: PLC0415 - loaded on first use
        from agent.features.learning.daemon.erasure_progress import ErasureProgress  # noqa: PLC0415

        name, conditions = request.match_info["name"], dict(await read_object(request))
        requester, is_trial = await requester_of(request), conditions.pop("is_trial", False)
        erasure = Erasure(self._core, self._supervisor)
        if name not in self._supervisor.abandoned and not erasure.has_only_logs(name, conditions):
            require_collecting(self._core.settings, name)
        progress = await asyncio.to_thread(ErasureProgress, self._core.settings.state_dir, name, conditions)
        is_erasing_person = "person" in conditions and not is_trial
        async with self._record_failure(requester, name, progress.fail, (Busy,) if is_erasing_person else ()):
            found = await erasure.count(name, conditions)
        stays = await erasure.what_stays(name, conditions)
        found = Forgotten.merge(found, stays)
        details = {name: await progress.begin(found, is_trial=is_trial)}
        details |= {other: progress.describe_count(count) for other, count in (found.forgotten_elsewhere or {}).items()}

        async def record() -> None:
            for dataset, detail in details.items():
                await self._access.record(requester, dataset, "searched" if is_trial else "forgot", detail)

        async def erase() -> Forgotten:
            # The first entry alone would prove an erasure that has failed.
            async with self._record_failure(requester, name, progress.fail, (AtollError,)):
                done = await erasure.forget(name, conditions)
                done.update(await erasure.forget_events(name, conditions, is_trial=False))
                return done

        if is_trial:
            await record()
            found.update(await erasure.forget_events(name, conditions, is_trial=True))
            return answer(progress.result(found))
        try:
            await record()
        except StoreFault:
            done = await erase()  # which may be what frees the disk
            await record()
        else:
            done = await erase()
        done = Forgotten.merge(done, stays)
        events = f"{done.events} events of streams" if done.events else ""
        for outcome in filter(None, (events, await progress.end(done))):
            await self._access.record(requester, name, "forgot", outcome)
        done.warning = await self._core.notes.publish() or None
        return answer(progress.result(done))

    @asynccontextmanager
    async def _record_failure(
        self, requester: Requester, name: str, fail: Callable[[], Awaitable[str]], errors: tuple[type[AtollError], ...]
    ) -> AsyncIterator[None]:
        """Write into the audit log that an erasure is not complete, if the block raises one of ``errors``."""
        try:
            yield
        except errors:
            with suppress(AtollError):
                await self._access.record(requester, name, "forgot", await fail())
            raise


def require_collecting(settings: SiteSettings, name: str) -> None:
    """Raise ``NotFound`` unless this data set collects."""
    if name not in (known := [key for key, dataset in settings.datasets.items() if dataset.collect]):
        raise NotFound(
            f"no dataset {name!r:.80} collects at this site",
            why=f"these do: {', '.join(known)}" if known else "",
            mend="use the site that has the samples; see docs/train/learning.md",
        )
