"""Histories for the simulated sites: ten requests a second at each, but none is recorded 20 to 29 steps ago."""

import base64
from typing import Any

from aiohttp import web

from agent.drivers.system.clock import wall_s
from agent.features.web_ui.daemon.history.site_history import read_selection
from agent.features.web_ui.daemon.page.history import PageHistory
from agent.features.web_ui.daemon.page.traffic import PageTraffic
from agent.foundation.errors import Unreachable
from agent.wire.history_points import LIVE_STEPS, Curve, LiveCurve, LiveModel, Point, Requests
from agent.wire.messagepack_codec import pack


def history_routes(rows: list[dict[str, Any]]) -> list[web.RouteDef]:
    """``rows``: the sites."""

    def reach(name) -> None:
        if any(row["name"] == name and row["status"] == "dead" for row in rows):
            raise Unreachable(name, why="the other sites do not hear it")

    async def ask_live(name) -> dict[str, str]:
        reach(name)
        model = LiveModel("model-1", Requests(0, 0, 20, (10 * LIVE_STEPS,)), (10,) * LIVE_STEPS)
        curve = LiveCurve(((10_000, Requests(0, 10, 20, (60, 20, 0, 10))),) * LIVE_STEPS, (model,))
        return {"curve": base64.b64encode(pack(curve)).decode()}

    async def ask(name, _, arguments) -> dict[str, str]:
        reach(name)
        (period, model), now = read_selection(arguments), wall_s()
        s, ms = period.step_s, 1000 * period.step_s
        own = Requests(0, 0, 20, (s,)) if model else Requests(s, 0, 20, (6 * s, 2 * s, 0, s))
        point = Point(own, Requests(0, 0, 12, (s,)), ms, ms, ms // 4, ms // 9, 900 * s, 4000 * s, 41.0, 52.5)
        starts = period.starts(now)
        points = tuple((at, point) for at in starts if at not in starts[-30:-20])
        return {"curve": base64.b64encode(pack(Curve(int(now), points))).decode()}

    def list_names() -> list[str]:
        return [row["name"] for row in rows]

    traffic = PageTraffic(ask_live, lambda: rows[0]["name"], list_names, lambda: False)
    return [*PageHistory(ask, list_names, lambda: ["model-1"]).routes(), *traffic.routes()]
