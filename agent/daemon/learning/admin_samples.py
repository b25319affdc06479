"""Gives this site's samples to its admins and labellers, on record. No query of another site leads here."""

from contextlib import suppress

from aiohttp import web

from agent.bundles.column_kinds import column_name
from agent.daemon.api.json_bodies import Json, answer, read_object
from agent.daemon.api.requester import Requester, requester_of
from agent.daemon.api.roles import PageRoute, View
from agent.daemon.core.feature_interface import Core
from agent.daemon.learning.access_log import AccessLog
from agent.daemon.learning.supervisor import LearningSupervisor
from agent.foundation.errors import AtollError, NotFound, Refused, StoreFault, UsageError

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
            web.post("/1/samples/{name}/release", self._release),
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

    async def _release(self, request: web.Request) -> web.Response:
        name, requester = await self._admit(request)
        await self._access.record(requester, name, "released")
        return answer(await self._supervisor.call("POST", request.raw_path, {}))

    async def _admit(self, request: web.Request) -> tuple[str, Requester]:
        name, requester = request.match_info["name"], await requester_of(request)
        if requester.dataset not in ("", name):
            raise Refused(f"your link is only for data set {requester.dataset}", mend="ask for a link to this one")
        self._require_collecting(name)
        return name, requester

    async def _forget(self, request: web.Request) -> web.Response:
        from agent.daemon.learning.erasure import Erasure  # noqa: PLC0415 - loaded on first use

        name, conditions = request.match_info["name"], dict(await read_object(request))
        requester, is_trial = await requester_of(request), conditions.pop("is_trial", False)
        erasure = Erasure(self._core, self._supervisor)
        if name not in self._supervisor.abandoned and not erasure.has_only_logs(name, conditions):
            self._require_collecting(name)
        found = await erasure.count(name, conditions)

        async def record() -> None:
            for dataset, count in {name: found["forgotten"], **found.get("forgotten_elsewhere", {})}.items():
                detail = f"{'all' if count is None else count} by {', '.join(conditions)}"  # never their values
                await self._access.record(requester, dataset, "searched" if is_trial else "forgot", detail)

        async def erase() -> Json:
            try:
                done = await erasure.forget(name, conditions)
                return done | await erasure.forget_events(name, conditions, is_trial=False)
            except AtollError:
                with suppress(AtollError):  # the first entry alone would prove an erasure that has failed
                    await self._access.record(requester, name, "forgot", "NOT COMPLETE, ended by an error")
                raise

        if is_trial:
            await record()
            return answer(found | await erasure.forget_events(name, conditions, is_trial=True))
        try:
            await record()
        except StoreFault:
            done = await erase()  # which may be what frees the disk
            await record()
        else:
            done = await erase()
        if done.get("events"):
            await self._access.record(requester, name, "forgot", f"{done['events']} events of streams")
        return answer(done)

    def _require_collecting(self, name: str) -> None:
        if name not in (known := [key for key, one in self._core.settings.datasets.items() if one.collect]):
            raise NotFound(
                f"no data set {name!r:.80} collects at this site",
                why=f"these do: {', '.join(known)}" if known else "",
                mend="use the site that has the samples; see docs/train/learning.md",
            )
