"""Wires the limits of applications."""

from aiohttp import web

from agent.daemon.api.data_provenance import itemized, no_data, open_to_members
from agent.daemon.api.json_bodies import answer
from agent.daemon.api.roles import PageRoute
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.models.feature import ModelsFeature
from agent.features.applications.daemon.limits.directory import Directory
from agent.features.applications.daemon.limits.dormant import DORMANT
from agent.features.applications.daemon.limits.exchange import Exchange
from agent.features.applications.daemon.limits.overview import Overview
from agent.features.applications.daemon.limits.recount import Recount
from agent.features.applications.daemon.usage.feature import UsageFeature
from agent.features.applications.logic.answers import ApplicationList
from agent.features.applications.logic.limits.coordinator import Coordinator
from agent.features.applications.logic.listing import list_rows
from agent.logic.site.entries_in_force import list_all_entries
from agent.wire.documents.application import ApplicationEntry


def wire_limits(core: Core) -> Feature:
    """Connect the gateway to the coordinators, and be one. Nothing runs while no application has limits."""
    inference = core.get_feature(ModelsFeature).inference
    coordinator = Coordinator()
    directory = Directory(core.site, coordinator)
    exchange = Exchange(core, coordinator, directory, inference.post)
    recount = Recount(core.site, coordinator, exchange, core.get_feature(UsageFeature).fleet)
    exchange.is_recounted = recount.is_complete
    overview = Overview(core, coordinator, directory, exchange, recount)

    async def list_applications(_: web.Request) -> web.Response:
        tokens = core.get_feature(ModelsFeature).applications
        rows = list_rows(list_all_entries(core.site), tokens.tokens())
        return answer(ApplicationList(applications=rows, is_token_required=tokens.is_token_required))

    async def resume() -> None:
        await exchange.last.load()
        exchange.follow_catalog()

    exchange.follow_catalog()
    exchange.resume_gateway()  # in case it runs already
    inference.on_limit_reports = exchange.receive
    inference.on_gateway_start.append(exchange.resume_gateway)
    core.effect_runner.on_trust.append(exchange.follow_catalog)
    core.lifecycle.close_later(exchange.close)
    return Feature(
        routes=[
            PageRoute("viewer", web.get("/1/limits", itemized(overview.show))),
            PageRoute("viewer", web.get("/1/applications", no_data(list_applications))),
        ],
        views=DORMANT.views,
        calls=[exchange.wrap, overview.wrap],
        checks=[open_to_members(overview.check_contact)],
        slow_checks=[itemized(overview.check_quotas)],
        documents={ApplicationEntry: exchange.follow_catalog},
        resume=resume,
        tasks=[exchange.follow_members, exchange.last.keep_saving, recount.run],
    )
