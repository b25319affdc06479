"""Gives this site's admins its samples. No query of another site leads here, so samples never pass between sites."""

import asyncio
import shutil

from aiohttp import web

from agent.daemon.api.json_bodies import Json, answer, read_object
from agent.daemon.api.roles import PageRoute, View
from agent.daemon.core.feature_interface import Core
from agent.daemon.learning.supervisor import LearningSupervisor
from agent.drivers.system.disk_errors import as_store_fault
from agent.foundation.errors import AtollError, Busy, NotFound, UsageError
from agent.site.site_events_and_effects import Reconfigured

LABEL_VIEW = View("label", "Label", "label.js", position=45, group="Train")


class AdminSamples:
    """``agent.workers.learning.sample_routes`` describes the routes."""

    def __init__(self, core: Core, supervisor: LearningSupervisor) -> None:
        self._core, self._supervisor = core, supervisor

    def routes(self) -> list[web.RouteDef]:
        """Return them, and ``GET /1/samples`` with the counts of each data set."""
        return [
            PageRoute("admin", web.get("/1/samples", self._counts)),
            PageRoute("admin", web.get("/1/samples/{name}", self._pass_on)),
            PageRoute("admin", web.get("/1/samples/{name}/pictures/{id}", self._pass_on)),
            PageRoute("admin", web.post("/1/samples/{name}/labels", self._pass_on)),
            PageRoute("admin", web.post("/1/samples/{name}/forget", self._forget)),
            web.get("/1/samples/{name}/keys", self._pass_on),
            web.post("/1/samples/{name}/feedback", self._pass_on),
        ]

    async def _counts(self, _: web.Request) -> web.Response:
        return answer({"datasets": self._supervisor.status["datasets"]})

    async def _pass_on(self, request: web.Request) -> web.Response:
        self._require_collecting(request.match_info["name"])
        body, kind = await self._supervisor.exchange(request.method, request.raw_path, await request.read())
        return web.Response(body=body, content_type=kind)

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
