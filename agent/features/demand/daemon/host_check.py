"""Finds out for ``atoll model push`` whether a model's first request would get a copy."""

import asyncio
from typing import Final

from aiohttp import web

from agent.daemon.api.json_bodies import answer
from agent.daemon.core.state_machine_driver import Driver
from agent.drivers.system.clock import monotonic_s
from agent.features.demand.daemon.site_report import get_placement
from agent.foundation.link_limits import DIRECT_ROUND_TRIPS, link_limit_s
from agent.wire.answers.placement import HostCheck
from agent.wire.placement_messages import DemandCounted, ModelCounts

WAIT_S: Final = 4.0
LOOK_S: Final = 0.05


async def check_hosts(driver: Driver, request: web.Request) -> web.Response:
    """``GET /1/placement/hosts?model=NAME``: ``unplaced`` has the reasons if all sites refuse. Loads nothing."""
    model = request.query.get("model", "")
    searches = get_placement(driver.site).machine.searches
    began_at = monotonic_s()
    driver.feed(DemandCounted(0.0, (ModelCounts(model, is_checked=True),)))
    wait_s = link_limit_s(WAIT_S, driver.site.swim.slowest_link_s(), DIRECT_ROUND_TRIPS)
    while monotonic_s() < began_at + wait_s:
        await asyncio.sleep(LOOK_S)
        if not searches.is_searching(model):
            break
    reason, failed_at = searches.failures.get(model, ("", began_at))
    return answer(HostCheck(unplaced=reason if failed_at >= began_at else ""))
