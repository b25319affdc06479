"""Finds the other sites that have a data set of one name, so that an erasure here is not taken for the whole job."""

from typing import Final

from aiohttp import web

from agent.daemon.api.json_bodies import answer
from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.site_names import living_names
from agent.wire.questions import DATASET_NAMES, NOTHING

WAIT_S: Final = 10.0
"""Enough for a thousand sites; those that have not answered by then are named as such."""


def dataset_sites_route(core: Core) -> web.RouteDef:
    """Return the route with the keys ``sites`` and ``unanswered``. The other sites do not learn why they are asked."""

    async def find_sites(request: web.Request) -> web.Response:
        dataset = request.query.get("dataset", "")

        async def has_dataset(site: str) -> bool:
            return dataset in (await core.questions.ask(site, DATASET_NAMES, NOTHING))["names"]

        names, offline = sorted(living_names(core.site)), core.questions.list_offline()
        found = await ask_fleet(names, has_dataset, offline=offline, wait_s=WAIT_S, sites_max=None)
        sites = [site for site, has_it in found.answers.items() if has_it]
        return answer({"sites": sites, "unanswered": found.list_unanswered()})

    return web.get("/1/dataset-sites", find_sites)
