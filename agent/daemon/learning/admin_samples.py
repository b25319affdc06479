"""Gives this site's samples to its admins and labellers, on record. No query of another site leads here."""

import asyncio
import shutil

from aiohttp import web

from agent.bundles.column_kinds import column_name
from agent.daemon.api.json_bodies import Json, answer, read_object
from agent.daemon.api.requester import Requester, requester_of
from agent.daemon.api.roles import PageRoute, View
from agent.daemon.core.feature_interface import Core
from agent.daemon.learning.access_log import AccessLog
from agent.daemon.learning.supervisor import LearningSupervisor
from agent.drivers.system.disk_errors import as_store_fault
from agent.foundation.errors import AtollError, Busy, NotFound, Refused, UsageError
from agent.site.site_events_and_effects import Reconfigured

LABEL_VIEW = View("label", "Label", "label.js", "labeller", position=45, group="Train")
_COUNTS_FOR_LABELLERS = ("model", "samples", "labelled", "model_labelled")
_HIDDEN_FROM_LABELLERS = ("request", "body_id", "keys")


class AdminSamples:
    """``agent.workers.learning.sample_routes`` describes the routes."""

    def __init__(self, core: Core, supervisor: LearningSupervisor, access: AccessLog) -> None:
        self._core, self._supervisor, self._access = core, supervisor, access

    def routes(self) -> list[web.RouteDef]:
        """Return them, and ``GET /1/samples`` with the counts of each data set."""
        return [
            PageRoute("labeller", web.get("/1/samples", self._counts)),
            PageRoute("labeller", web.get("/1/samples/{name}", self._list)),
            PageRoute("labeller", web.get("/1/samples/{name}/pictures/{id}", self._read)),
            PageRoute("labeller", web.post("/1/samples/{name}/labels", self._label)),
            PageRoute("admin", web.post("/1/samples/{name}/forget", self._forget)),
            web.get("/1/samples/{name}/keys", self._read),
            web.post("/1/samples/{name}/feedback", self._label),
            web.post("/1/samples/{name}/access", self._record_copy),
        ]

    async def _counts(self, request: web.Request) -> web.Response:
        requester, datasets = await requester_of(request), self._supervisor.status["datasets"]
        if not requester.is_admin:
            names = (name for name in datasets if requester.dataset in ("", name))
            datasets = {name: {key: datasets[name][key] for key in _COUNTS_FOR_LABELLERS} for name in names}
        return answer({"datasets": datasets})

    async def _list(self, request: web.Request) -> web.Response:
        name, requester = await self._admit(request)
        listed = await self._supervisor.call("GET", request.raw_path)
        if listed["samples"]:
            await self._access.record_read(requester, name, "viewed")
        person = column_name(self._core.settings.datasets[name].person)
        for sample in () if requester.is_admin else listed["samples"]:
            sample.update(dict.fromkeys(_HIDDEN_FROM_LABELLERS))
            if sample["cells"]:
                sample["cells"] = {key: cell for key, cell in sample["cells"].items() if column_name(key) != person}
        return answer(listed)

    async def _read(self, request: web.Request) -> web.Response:
        name, requester = await self._admit(request)
        body, kind = await self._supervisor.exchange("GET", request.raw_path, b"")
        await self._access.record_read(requester, name, "viewed")
        return web.Response(body=body, content_type=kind)

    async def _label(self, request: web.Request) -> web.Response:
        name, requester = await self._admit(request)
        body = await read_object(request, ("labels", "is_import", "is_trial") if requester.is_admin else ("labels",))
        # A trial comes first, so that labels which are refused leave no entry.
        done = await self._supervisor.call("POST", request.raw_path, {**body, "is_trial": True})
        if not body.get("is_trial") and (labels := body.get("labels")):
            is_single = len(labels) == done["labelled"] == 1
            detail = f"sample {next(iter(labels))}" if is_single else f"{len(labels)} labels"
            await self._access.record(requester, name, "labelled", detail)
            done = await self._supervisor.call("POST", request.raw_path, body)
        return answer(done)

    async def _record_copy(self, request: web.Request) -> web.Response:
        """A command calls this before it copies samples to a file."""
        action = (await read_object(request, ("action",))).get("action")
        if action not in ("exported", "backed up"):
            raise UsageError("action: expected 'exported' or 'backed up'")
        if (name := request.match_info["name"]) not in self._supervisor.abandoned:
            self._require_collecting(name)
        await self._access.record(await requester_of(request), name, action)
        return answer({})

    async def _admit(self, request: web.Request) -> tuple[str, Requester]:
        name, requester = request.match_info["name"], await requester_of(request)
        if requester.dataset not in ("", name):
            raise Refused(f"your link is only for data set {requester.dataset}", mend="ask for a link to this one")
        self._require_collecting(name)
        return name, requester

    async def _forget(self, request: web.Request) -> web.Response:
        name, body = request.match_info["name"], await read_object(request)
        if name in self._supervisor.abandoned:
            if body != {"all": True}:
                mend = "give only --all, or set `collect` again with samples_per_day = 0"
                raise UsageError(f"data set {name} no longer collects, so its samples cannot be searched", mend=mend)
            with as_store_fault(f"the samples of {name} cannot be deleted"):
                await asyncio.to_thread(shutil.rmtree, self._core.settings.samples_dir / name)
            self._supervisor.worker.follow()
            return answer({"forgotten": None, "labelled": None, "left": 0})
        self._require_collecting(name)
        try:
            done: Json = await self._supervisor.call("POST", request.raw_path, body)
        except AtollError as error:
            # The rows may be gone already, and then a second try would find nothing that affects jobs.
            if isinstance(error, Busy) or not isinstance(error, UsageError):
                await self._restart_trainers(name)
            raise
        if done.pop("affects_jobs", False):
            await self._restart_trainers(name)
        return answer(done)

    async def _restart_trainers(self, name: str) -> None:
        """Trainers have the rows in memory. Started again, they go on without the forgotten ones."""
        for job, dataset in self._supervisor.training().items():
            if dataset == name:
                await self._core.trainers.release(job, is_paused=True)
        self._core.driver.feed(Reconfigured(self._core.site.settings, frozenset({name})))

    def _require_collecting(self, name: str) -> None:
        if name not in (known := [key for key, one in self._core.settings.datasets.items() if one.collect]):
            raise NotFound(
                f"no data set {name!r:.80} collects at this site",
                why=f"these do: {', '.join(known)}" if known else "",
                mend="use the site that has the samples; see docs/train/learning.md",
            )
