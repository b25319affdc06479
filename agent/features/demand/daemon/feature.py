"""Wires the reports on placement by demand."""

from functools import partial

from aiohttp import web

from agent.daemon.api.data_provenance import answer_with, itemized, no_data, open_to_members
from agent.daemon.api.roles import LoginRoute, PageRoute
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.models.feature import ModelsFeature
from agent.features.demand.daemon.fleet_report import FleetPlacement
from agent.features.demand.daemon.host_check import check_hosts
from agent.features.demand.daemon.model_memory import keep_measuring
from agent.features.demand.daemon.site_report import (
    answer_placement,
    check_placement,
    get_placement,
    list_demand_origins,
    list_unlabelled_origins,
)
from agent.features.demand.daemon.unknown_locations import check_places, find_unknown_places
from agent.wire.origin import Origin
from agent.wire.questions import PLACEMENT


def wire_placement(core: Core) -> Feature:
    """Sites are asked only while somebody looks."""
    fleet = FleetPlacement(core.site, core.questions, partial(find_unknown_places, core))

    def origins() -> list[Origin]:
        return core.input_origins(list_demand_origins(get_placement(core.site).machine))

    return Feature(
        routes=[
            PageRoute("viewer", web.get("/1/placement", itemized(fleet.show))),
            LoginRoute("viewer", web.get("/1/placement/copies", fleet.show_copies)),
            LoginRoute("publisher", web.get("/1/placement/hosts", partial(check_hosts, core.driver))),
        ],
        questions=[
            answer_with(
                PLACEMENT, partial(answer_placement, core.site, origins), lambda: list_unlabelled_origins(origins())
            )
        ],
        slow_checks=[open_to_members(partial(check_placement, core.site)), no_data(partial(check_places, core))],
        tasks=[partial(keep_measuring, core.driver, core.get_feature(ModelsFeature).inference.workers)],
    )
