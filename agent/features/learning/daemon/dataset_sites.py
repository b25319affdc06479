"""Finds the other sites that may have a person, so that an erasure here is not taken for the whole job."""

from typing import Final

from aiohttp import web

from agent.daemon.api.json_bodies import answer
from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.site_names import living_names
from agent.features.learning.daemon.supervisor import LearningSupervisor
from agent.features.learning.logic.answers import DatasetSites
from agent.foundation.errors import TooOld
from agent.wire.answers.learning import PersonDatasets
from agent.wire.questions import DATASET_NAMES, NOTHING, PERSON_DATASETS

WAIT_S: Final = 10.0
"""Enough for a thousand sites; those that have not answered by then are named as such."""


async def list_person_datasets(core: Core, supervisor: LearningSupervisor, *_: object) -> PersonDatasets:
    """Answer the question of another site."""
    datasets = core.settings.datasets
    with_persons = {name for name, part in datasets.items() if part.person or part.collect}.union(supervisor.abandoned)
    return PersonDatasets(names=sorted(with_persons.union(datasets)), with_persons=sorted(with_persons))


def dataset_sites_route(core: Core) -> web.RouteDef:
    """Return the route that answers with ``DatasetSites``. No site learns a key."""

    async def find_sites(request: web.Request) -> web.Response:
        dataset = request.query.get("dataset", "")

        async def list_datasets(site: str) -> PersonDatasets:
            try:
                return await core.questions.ask(site, PERSON_DATASETS, NOTHING)
            except TooOld:
                names = (await core.questions.ask(site, DATASET_NAMES, NOTHING))["names"]
                if not names:
                    raise  # it may have the samples of a removed one
                return PersonDatasets(names=names, with_persons=names)

        names, offline = sorted(living_names(core.site)), core.questions.list_offline()
        found = await ask_fleet(names, list_datasets, offline=offline, wait_s=WAIT_S, sites_max=None)
        sites = [site for site, listed in found.answers.items() if dataset in listed.names]
        others = [site for site, listed in found.answers.items() if listed.with_persons and site not in sites]
        return answer(DatasetSites(sites=sites, with_other_datasets=others, unanswered=found.list_unanswered()))

    return web.get("/1/dataset-sites", find_sites)
