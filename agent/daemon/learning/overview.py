"""How learning goes at each site: versions, samples, labels, wins and losses, and drift.

Every member may ask for these counts. Of a data set with a privacy floor, it learns only versions and verdicts.
"""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import orjson
from aiohttp import web

from agent.daemon.api.json_bodies import Json, answer
from agent.daemon.api.many_sites import ask_sites
from agent.daemon.api.roles import PageRoute, View
from agent.daemon.api.site_listing import LISTED_MAX
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.findings import Finding, Reader, for_each
from agent.daemon.core.site_names import living_names
from agent.daemon.learning.comparisons import serving
from agent.daemon.learning.supervisor import LearningSupervisor
from agent.drivers.telemetry.prometheus_format import metric_family
from agent.foundation.errors import AtollError
from agent.wire.membership_records import Comparison

QUESTION = "learning"
VIEW = View("learning", "Learning", "learning.js", "viewer", position=52, group="Train")
ASKED_AT_ONCE = 16
WAIT_S = 5.0
"""An operator is waiting; a site that answers later is shown the next time."""
_VERDICTS = {Comparison.RUNNING: "comparing", Comparison.BETTER: "better", Comparison.NOT_BETTER: "not better"}


class LearningOverview:
    """Answers for this site, and asks the others for the web UI."""

    def __init__(self, core: Core, worker: LearningSupervisor) -> None:
        self._core, self._worker = core, worker

    def routes(self) -> list[web.RouteDef]:
        """``/1/learning`` takes ``find``, a part of the sites' names, or ``site`` and ``history``, a data set."""

        async def own(_: web.Request) -> web.Response:
            return answer({"site": self._core.site.identity.claims.name} | await self._report("", is_here=True))

        return [web.get("/1/own-learning", own), PageRoute("viewer", web.get("/1/learning", self._of_sites))]

    async def answer(self, arguments: Mapping[str, Any], by: str) -> Json:  # noqa: ARG002 - all members may know
        """Return what may leave this site."""
        return await self._report(arguments.get("history"), is_here=False)

    def checks(self) -> Iterator[Finding]:
        """Yield a finding for each data set whose model drifts."""
        for name, one in self._worker.status["datasets"].items():
            if one.get("drift", {}).get("since_s"):
                yield from for_each(
                    "drift",
                    "advice",
                    [f"model {one['model']} drifts on data set {name}: its confidence is not as usual at this site"],
                    f"check the camera or the inputs; more samples are kept meanwhile: atoll label {name}",
                    readers=~Reader.STATUS if self._has_floor(name) else Reader.ALL,
                )

    def metrics(self) -> str:
        """Return the drift levels in the Prometheus text format."""
        levels = {
            f'dataset="{name}",model="{one["model"]}"': one["drift"]["level"]
            for name, one in self._worker.status["datasets"].items()
            if "drift" in one and not self._has_floor(name)
        }
        return metric_family("atoll_drift_level", "gauge", "Drift of confidence; 1 raises the alert", levels)

    def _has_floor(self, name: str) -> bool:
        part = self._core.settings.datasets.get(name)
        return part is None or part.privacy.is_set

    async def _report(self, history: object, *, is_here: bool) -> Json:
        rows, versions = [], serving(self._core)
        for name, one in self._worker.status["datasets"].items():
            row = shown(one, has_figures=is_here or not self._has_floor(name))
            if name == history and row["drift"]:
                row["drift"] = row["drift"] | await self._worker.call("GET", f"/drift/{name}")
            rows.append({"dataset": name, "serving": versions.get(name, []), **row})
        return {"datasets": rows}

    async def _of_sites(self, request: web.Request) -> web.Response:
        own, query = self._core.site.identity.claims.name, request.query
        names = [own, *sorted(living_names(self._core.site))]
        names = [one for one in names if query.get("find", "") in one and query.get("site", one) == one]
        asked, history, found = names[:LISTED_MAX], query.get("history", ""), dict[str, Json]()

        async def ask(name: str) -> Json:
            if name == own:
                return await self._report(history, is_here=True)
            return await self._core.questions.ask(name, QUESTION, orjson.dumps({"history": history}))

        async def heard(name: str, reply: Json | AtollError) -> None:
            if not isinstance(reply, AtollError) and isinstance(reply.get("datasets"), list):
                found[name] = {"site": name, "datasets": reply["datasets"]}

        with suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S):
                await ask_sites(asked, ask, heard, ASKED_AT_ONCE)
        sites, silent = [found[one] for one in asked if one in found], [one for one in asked if one not in found]
        return answer({"sites": sites, "silent": silent, "unasked": len(names) - len(asked)})


def shown(status: Json, *, has_figures: bool) -> Json:
    """Pick what is shown of the worker's status of a data set; figures that are withheld are None."""

    def figures(of: Json, *keys: str) -> Json:
        return {key: of.get(key) if has_figures else None for key in keys}

    return {
        "model": status["model"],
        **figures(status, "samples", "labelled", "model_labelled", "drift"),
        "comparisons": [
            {key: one[key] for key in ("model", "version", "served", "begun_s")}
            | {"verdict": _VERDICTS.get(one["verdict"], "undecided")}
            | figures(one, "wins", "losses", "unlabelled", "obstacle")
            for one in status.get("comparisons", ())
        ],
    }
