"""Histories for the simulated sites: ten requests a second at each, but none is recorded 20 to 29 steps ago."""

import base64
from typing import Any

from aiohttp import web

from agent.drivers.system.clock import wall_s
from agent.features.web_ui.daemon.history.site_history import read_selection
from agent.features.web_ui.daemon.page.history import PageHistory
from agent.foundation.errors import Unreachable
from agent.wire.history_points import Curve, Point, Requests
from agent.wire.messagepack_codec import pack


def history_routes(rows: list[dict[str, Any]]) -> list[web.RouteDef]:
    """``rows``: the sites."""

    async def ask(name, _, arguments) -> dict[str, str]:
        if any(row["name"] == name and row["status"] == "dead" for row in rows):
            raise Unreachable(name, why="the other sites do not hear it")
        (period, model), now = read_selection(arguments), wall_s()
        s, ms = period.step_s, 1000 * period.step_s
        own = Requests(0, 0, 20, (s,)) if model else Requests(s, 0, 20, (6 * s, 2 * s, 0, s))
        point = Point(own, Requests(0, 0, 12, (s,)), ms, ms, ms // 4, ms // 9, 900 * s, 4000 * s, 41.0, 52.5)
        starts = period.starts(now)
        points = tuple((at, point) for at in starts if at not in starts[-30:-20])
        return {"curve": base64.b64encode(pack(Curve(int(now), points))).decode()}

    return PageHistory(ask, lambda: [row["name"] for row in rows], lambda: ["model-1"]).routes()
