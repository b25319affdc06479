"""What the web UI shows of models, and the changes of rollouts that it drafts.

======  =======================  ===============================================================
GET     /data/models             ``ModelViews.models``; ``?find=TEXT``: only names that contain it
GET     /data/models/requests    ``ModelViews.requests``
GET     /data/model              ``?name=M``: ``ModelViews.model``; ``&find=TEXT``: only sites whose names contain it
POST    /data/rollout/{change}   ``{"model": name}`` -> ``ModelViews.draft``; nothing has changed yet
======  =======================  ===============================================================
"""

from typing import Literal, Protocol, TypeAlias, cast, get_args

from aiohttp import web

from agent.daemon.api.data_provenance import itemized
from agent.daemon.api.json_bodies import answer, read_object
from agent.daemon.api.roles import PageRoute
from agent.features.web_ui.logic.model_answers import DeploymentDraft, FleetRequests, ModelDetails, ModelOverview
from agent.foundation.errors import NotFound

Change: TypeAlias = Literal["pause", "resume", "again", "unmeasured", "back"]
"""Start no further site; go on; try a failed version again from the first wave; serve the version before."""


class ModelViews(Protocol):
    """What the daemon implements; failures are ``AtollError``."""

    def models(self, find: str) -> ModelOverview:
        """All versions and where they are served."""
        ...

    async def requests(self) -> FleetRequests:
        """Requests in the last minutes, of all sites together, or of a sample of a large fleet."""
        ...

    async def model(self, name: str, find: str) -> ModelDetails:
        """One model, with at most ``LISTED_MAX`` of its sites.

        Raises:
            NotFound: there is no such model.
        """
        ...

    async def draft(self, name: str, change: Change) -> DeploymentDraft:
        """The changed deployment for an admin to sign.

        Raises:
            NotFound: there is no rollout, or no version before.
            UsageError: the change would do nothing.
        """
        ...


def routes(views: ModelViews) -> list[web.RouteDef]:
    """Routes of this module."""

    async def models(request: web.Request) -> web.Response:
        return answer(views.models(request.query.get("find", "")))

    async def requests(_: web.Request) -> web.Response:
        return answer(await views.requests())

    async def model(request: web.Request) -> web.Response:
        return answer(await views.model(request.query.get("name", ""), request.query.get("find", "")))

    async def draft(request: web.Request) -> web.Response:
        change = request.match_info["change"]
        if change not in get_args(Change):
            raise NotFound(f"there is no change {change[:80]!r} of a rollout")
        name = (await read_object(request, ("model",))).get("model", "")
        return answer(await views.draft(str(name), cast("Change", change)))

    return [
        PageRoute("viewer", web.get("/data/models", itemized(models))),
        PageRoute("viewer", web.get("/data/models/requests", itemized(requests))),
        PageRoute("viewer", web.get("/data/model", itemized(model))),
        web.post("/data/rollout/{change}", draft),
    ]
