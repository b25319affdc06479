"""Lets a person look at a running comparison, and decide it. The control process passes these requests on."""

from collections.abc import Mapping

from aiohttp import web

from agent.daemon.api.json_bodies import answer, read_object
from agent.features.learning.logic.learning_routes import REVIEW_PATH
from agent.features.learning.workers.monitor import Monitor
from agent.foundation.errors import Busy, UsageError


class ReviewRoutes:
    """Serves ``REVIEW_PATH``."""

    def __init__(self, monitors: Mapping[str, Monitor]) -> None:
        self._monitors = monitors

    def routes(self) -> list[web.RouteDef]:
        """Return them."""
        return [web.get(REVIEW_PATH, self._show), web.post(REVIEW_PATH, self._decide)]

    async def _show(self, request: web.Request) -> web.Response:
        return answer(self._monitor(request).review())

    async def _decide(self, request: web.Request) -> web.Response:
        body = await read_object(request, ("version", "served", "is_accepted", "is_trial"))
        version, is_accepted = body.get("version"), body.get("is_accepted")
        if not isinstance(version, str) or not isinstance(is_accepted, bool):
            raise UsageError("expected the candidate's version, and is_accepted as true or false")
        monitor = self._monitor(request)
        served, is_trial = str(body.get("served") or ""), bool(body.get("is_trial"))
        return answer(monitor.decide(version, served, is_accepted=is_accepted, is_trial=is_trial))

    def _monitor(self, request: web.Request) -> Monitor:
        monitor = self._monitors.get(request.match_info["name"])
        if monitor is None or monitor.collector.awaits_release:
            raise Busy("the dataset is not open, or its samples are locked", mend="try again, or see atoll doctor")
        return monitor
