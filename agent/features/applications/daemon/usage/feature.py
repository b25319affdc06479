"""Wires the usage of applications."""

import asyncio
import math
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from aiohttp import web

from agent.config.holding_kinds import USAGE
from agent.daemon.api.data_provenance import answer_with, answering, itemized, open_to_members
from agent.daemon.api.response_keepalive import answer_slowly
from agent.daemon.api.roles import PageRoute, View
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.holdings import Change, Found
from agent.daemon.core.site_names import name_of
from agent.daemon.models.feature import ModelsFeature
from agent.drivers.system.clock import wall_s
from agent.drivers.system.link_timeouts import link_timeout
from agent.features.applications.daemon.usage.fleet_report import FleetUsage
from agent.features.applications.daemon.usage.gaps import UsageGaps
from agent.features.applications.daemon.usage.gateway_usage import GatewayUsage
from agent.features.applications.daemon.usage.replication import UsageReplication
from agent.features.applications.daemon.usage.revocation_watch import RevocationWatch
from agent.features.applications.daemon.usage.site_usage import SiteUsage
from agent.features.applications.drivers.usage_store import UsageStore
from agent.features.applications.logic.usage.departures import HAND_OVER_LASTS_S, make_mark
from agent.features.applications.logic.usage.query import read_query
from agent.foundation.errors import Busy, StoreFault
from agent.foundation.ids import SiteId
from agent.logic.site.entries_in_force import list_entries
from agent.logic.training.origin_policy import OPERATOR
from agent.wire.answers.usage import UsageClosed
from agent.wire.question_types import Packed
from agent.wire.questions import CLOSE_USAGE, USAGE_LEDGERS, USAGE_SUMS

CLOSE_S: Final = 1.0
"""For the last write and copy; the rest of the site needs most of ``STOP_TIMEOUT_S``."""
HAND_OVER_S: Final = 5.0
"""Less than the site that retires this one waits for its holdings."""


def _has_applications(core: Core) -> bool:
    return bool(list_entries(core.site) or core.site.catalog.count_tokens())


VIEWS: Final = [View("usage", "Usage", "usage.js", "viewer", position=22, group="Serve", is_used=_has_applications)]


@dataclass(kw_only=True, eq=False, repr=False)
class UsageFeature(Feature):
    """Later features can make reports."""

    fleet: FleetUsage


async def wire_usage(core: Core) -> UsageFeature:
    """Store the gateway's counts, copy them to other sites, and report them."""
    inference = core.get_feature(ModelsFeature).inference
    usage = SiteUsage(core.settings.usage_path, lambda: core.site.identities.groups)
    copies = UsageReplication(core.site, core.mesh, usage, core.settings.state_dir)
    fleet = FleetUsage(
        core.questions,
        partial(_list_sites, core),
        partial(list_entries, core.site),
        partial(_find_place, core),
        partial(_find_last_name, core),
        partial(_list_former_sites, core),
    )
    gateway = GatewayUsage(core, usage, fleet, inference.post)
    gaps = UsageGaps(core.site, core.store, usage)
    shut_out = RevocationWatch(core, inference.post)
    await shut_out.load()
    inference.on_usage = gateway.receive
    inference.on_gateway_start.append(shut_out.tell_gateway)

    async def show(request: web.Request) -> web.StreamResponse:
        return await answer_slowly(request, fleet.report(read_query(request.query, wall_s())))

    async def list_ledgers(arguments: Mapping[str, Any], _by: str) -> Packed:
        await gateway.collect()
        await gaps.update()
        return await usage.list_ledgers(arguments)

    async def hand_over(_site: SiteId, change: Change) -> Found:
        if change.operation != "retire":
            return []
        with suppress(TimeoutError, StoreFault, Busy):
            async with link_timeout(HAND_OVER_S):
                await gateway.collect()
                heads = await usage.use(UsageStore.list_heads)
                with answering(OPERATOR):  # the asker learns only yes or no
                    if await copies.hand_over() and await fleet.is_kept_elsewhere(heads, wall_s()):
                        return []
        return [""]

    async def close_usage(_arguments: Mapping[str, Any], _by: str) -> UsageClosed:
        counted = await gateway.collect(closes=True)
        is_busy = counted is not None and counted.under_way > 0
        is_handed_over = False
        if counted is not None:
            with suppress(TimeoutError, StoreFault, Busy):
                async with asyncio.timeout(HAND_OVER_S):
                    is_copied = await copies.hand_over()
                    if is_copied and not is_busy:
                        mark = make_mark(core.site.me, "handed over", int(wall_s()) + HAND_OVER_LASTS_S)
                        await usage.use(partial(UsageStore.merge, parts=[mark]))
                        is_copied = await copies.hand_over()
                    is_handed_over = is_copied and not counted.has_unreported_quotas
        return UsageClosed(is_busy=is_busy, is_handed_over=is_handed_over, keeps_answering=gateway.has_other_callers())

    async def close() -> None:
        with suppress(TimeoutError, StoreFault, Busy):
            async with asyncio.timeout(CLOSE_S):
                await copies.copy(is_urgent=True)
                await usage.use(UsageStore.close)

    core.lifecycle.close_later(close)
    return UsageFeature(
        fleet=fleet,
        routes=[PageRoute("viewer", web.get("/1/usage", itemized(show)))],
        views=VIEWS,
        questions=[
            answer_with(USAGE_LEDGERS, list_ledgers),
            answer_with(USAGE_SUMS, usage.sum_ledgers),
            answer_with(CLOSE_USAGE, close_usage),
        ],
        calls=[copies.wrap],
        checks=[open_to_members(usage.check)],
        slow_checks=[itemized(copies.check), itemized(gateway.check_targets)],
        holdings={USAGE: open_to_members(hand_over)},
        tasks=[usage.keep_writing, usage.keep_expiring, copies.keep_copying, gaps.keep_updating, shut_out.keep_looking],
    )


def _list_sites(core: Core) -> dict[SiteId, str]:
    site = core.site
    names = {other: name_of(site, other) for other in (site.me, *site.identities)}
    for identity, _ in core.away():
        names.setdefault(identity.site, identity.claims.name)
    return names


def _list_former_sites(core: Core) -> dict[SiteId, float]:
    revoked = {SiteId(action.site): at for action, at in core.site.trust.site_revocations()}
    return dict.fromkeys(core.site.identities.retired(), math.inf) | revoked


def _find_place(core: Core, other: SiteId) -> str:
    identity = core.site.identity if other == core.site.me else core.site.identities.get(other)
    return "" if identity is None else identity.claims.jurisdiction


def _find_last_name(core: Core, other: SiteId) -> str:
    identity = core.site.identities.known(other)
    if identity is not None:
        return identity.claims.name
    return next((action.name for action, _ in core.site.trust.site_revocations() if action.site == other), "")
