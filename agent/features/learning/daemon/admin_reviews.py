"""Shows an admin the cases on which two versions differ, and takes the admin's verdict, on record."""

from aiohttp import web

from agent.daemon.api.json_bodies import answer, read_object
from agent.daemon.api.requester import requester_of
from agent.daemon.api.roles import PageRoute
from agent.daemon.audit.access_log import AccessLog
from agent.daemon.core.feature_interface import Core
from agent.features.learning.daemon.admin_samples import require_collecting
from agent.features.learning.daemon.supervisor import LearningSupervisor
from agent.features.learning.logic.answers import Review
from agent.features.learning.logic.learning_routes import REVIEW_PATH
from agent.logic.audit.sample_access import Action
from agent.wire.answers.learning import ComparedVersions


class AdminReviews:
    """The cases name devices and times, so these routes are closed to logins, as those of the samples are."""

    def __init__(self, core: Core, supervisor: LearningSupervisor, access: AccessLog) -> None:
        self._core, self._supervisor, self._access = core, supervisor, access

    def routes(self) -> list[web.RouteDef]:
        """The post takes ``version``, ``is_accepted`` and optionally ``served``."""
        return [
            PageRoute("admin", web.get("/1/samples/{name}/review", self._show), logins=()),
            PageRoute("admin", web.post("/1/samples/{name}/review", self._decide), logins=()),
        ]

    async def _show(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        require_collecting(self._core.settings, name)
        review = Review.read(await self._supervisor.call("GET", REVIEW_PATH.format(name=name)))
        if review.disputes or review.lost_alarms:
            await self._access.record_read(await requester_of(request), name, "viewed")
        return answer(review)

    async def _decide(self, request: web.Request) -> web.Response:
        name, body = request.match_info["name"], await read_object(request, ("version", "served", "is_accepted"))
        require_collecting(self._core.settings, name)
        path = REVIEW_PATH.format(name=name)
        # A trial comes first, so that a verdict which is refused leaves no entry.
        trial = ComparedVersions.read(await self._supervisor.call("POST", path, {**body, "is_trial": True}))
        detail = f"{trial.model}:{trial.version} against {trial.served}"
        action: Action = "accepted" if body["is_accepted"] else "declined"
        await self._access.record(await requester_of(request), name, action, detail)
        return answer(ComparedVersions.read(await self._supervisor.call("POST", path, body)))
