"""``GET /data/traffic``: the requests of the last five minutes, for the overview.

The answer is a ``FleetTraffic``, or a ``HistoryProgress`` while the first answers are still coming.
"""

import asyncio
import base64
from collections.abc import Awaitable, Callable, Collection

import orjson
from aiohttp import web

from agent.daemon.api.data_provenance import itemized
from agent.daemon.api.json_bodies import answer
from agent.daemon.api.many_sites import answer_within, ask_fleet, sort_for_sample
from agent.daemon.api.roles import PageRoute
from agent.daemon.api.site_listing import LISTED_MAX
from agent.drivers.system.clock import monotonic_s, thread_cpu_s
from agent.features.web_ui.daemon.page.history import ANSWER_S, ASKED_AT_ONCE, CURVE_BYTES_MAX, WAIT_S, explain_missing
from agent.features.web_ui.daemon.page.loop_share import PAUSE
from agent.features.web_ui.logic.answers import HistoryProgress, MissingSite
from agent.features.web_ui.logic.traffic_answers import FleetTraffic, TrafficSites
from agent.features.web_ui.logic.traffic_sums import TrafficAdder, is_complete, is_counting
from agent.foundation.errors import AtollError, Malformed, TooOld
from agent.wire.history_points import LiveCurve
from agent.wire.messagepack_codec import unpack
from agent.wire.question_types import History

ALONE_S, FEW_S, METERED_S = 0.5, 5.0, 60.0
"""Least time between two rounds of questions: without other sites, with some, and if a link is metered."""
QUESTIONS_PER_S = 4
"""The mean over time, however large the cluster is."""
FORGOTTEN_S = 15.0
"""Figures that nobody has asked for so long after they were due are dropped, or they would pass for new ones."""


class PageTraffic:
    """Asks sites only while somebody looks: this site, and of a large cluster a sample of the others."""

    def __init__(
        self,
        ask: Callable[[str], Awaitable[History]],
        here: Callable[[], str],
        sites: Callable[[], Collection[str]],
        is_metered: Callable[[], bool],
    ) -> None:
        """``sites``: all names, also of those that are away. ``is_metered``: whether any of them pays for its link."""
        self._ask, self._here, self._sites, self._is_metered = ask, here, sites, is_metered
        self._asking: asyncio.Task[None] | None = None
        self._progress = HistoryProgress()
        self._body = b""
        self._fresh_until = 0.0
        self._computing = asyncio.Lock()

    def routes(self) -> list[web.RouteDef]:
        """Routes of this module."""
        return [PageRoute("viewer", web.get("/data/traffic", itemized(self._show)))]

    async def _show(self, _: web.Request) -> web.Response:
        if self._asking is None and monotonic_s() >= self._fresh_until:
            if monotonic_s() > self._fresh_until + FORGOTTEN_S:
                self._body = b""
            self._asking = asyncio.create_task(self._collect())
            await asyncio.wait([self._asking], timeout=WAIT_S)
        if not self._body:
            return answer(self._progress)
        return web.Response(body=self._body, content_type="application/json")

    async def _collect(self) -> None:
        names = list(dict.fromkeys([self._here(), *sort_for_sample(self._sites())]))
        asked, adder = min(len(names), LISTED_MAX), TrafficAdder()
        self._progress = HistoryProgress(asked=asked, answered=0)

        async def add_site(name: str) -> None:
            try:
                reply = await answer_within(ANSWER_S, self._ask(name))
            finally:
                self._progress.answered += 1
            async with self._computing:
                began_s = thread_cpu_s()
                try:
                    adder.add(_read_curve(reply))
                finally:
                    await asyncio.sleep(PAUSE * (thread_cpu_s() - began_s))

        try:
            found = await ask_fleet(names, add_site, at_once=ASKED_AT_ONCE)
        finally:
            self._asking = None
        least_s = ALONE_S if asked == 1 else METERED_S if self._is_metered() else FEW_S
        sites = TrafficSites(
            site_count=len(names),
            asked=asked,
            counted=len(found.answers),
            missing=[MissingSite(name=name, why=_explain(error)) for name, error in sorted(found.failures.items())],
            fresh_s=max(least_s, asked / QUESTIONS_PER_S),
        )
        self._body = orjson.dumps(FleetTraffic.merge(adder.result(), sites))
        self._fresh_until = monotonic_s() + sites.fresh_s


def _read_curve(reply: History) -> LiveCurve:
    """Return the curve, or raise why the site does not count."""
    if reply.get("is_withheld"):
        raise AtollError("its requests are withheld because of a residency or a minimum privacy level")
    try:
        curve = unpack(LiveCurve, base64.b64decode(reply["curve"]), CURVE_BYTES_MAX)
    except ValueError:
        raise Malformed("no curve in base64") from None
    if not is_complete(curve):
        raise Malformed("the curve lacks steps")
    if not is_counting(curve):
        raise AtollError("it has just started, or its gateway does not run")
    return curve


def _explain(error: AtollError) -> str:
    if isinstance(error, TooOld):
        return "it runs an older version of Atoll; History has its requests"
    return explain_missing(error)
