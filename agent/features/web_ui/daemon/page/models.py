"""What the web UI shows of models.

======  =======================  ===============================================================
GET     /data/models             ``ModelViews.models``; ``?find=TEXT``: only names that contain it
GET     /data/models/requests    ``ModelViews.requests``
GET     /data/model              ``?name=M``: ``ModelViews.model``; ``&find=TEXT``: only sites whose names contain it
======  =======================  ===============================================================
"""

from typing import Protocol

from aiohttp import web

from agent.daemon.api.data_provenance import itemized
from agent.daemon.api.json_bodies import answer
from agent.daemon.api.roles import PageRoute
from agent.features.web_ui.logic.model_answers import FleetRequests, ModelDetails, ModelOverview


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


def routes(views: ModelViews) -> list[web.RouteDef]:
    """Routes of this module."""

    async def models(request: web.Request) -> web.Response:
        return answer(views.models(request.query.get("find", "")))

    async def requests(_: web.Request) -> web.Response:
        return answer(await views.requests())

    async def model(request: web.Request) -> web.Response:
        return answer(await views.model(request.query.get("name", ""), request.query.get("find", "")))

    return [
        PageRoute("viewer", web.get("/data/models", itemized(models))),
        PageRoute("viewer", web.get("/data/models/requests", itemized(requests))),
        PageRoute("viewer", web.get("/data/model", itemized(model))),
    ]
