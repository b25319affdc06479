"""The web UI's curves, from the histories of one site or of all.

======  ==============  =========================================================================================
GET     /data/history   ``?period=hour|day|month&site=S&model=M``; without ``site`` or ``model``: all together
======  ==============  =========================================================================================

The answer is a ``FleetHistory``, or a ``HistoryProgress`` while the first answers are still coming.
"""

import asyncio
import base64
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field

import orjson
from aiohttp import web

from agent.daemon.api.data_provenance import itemized
from agent.daemon.api.json_bodies import answer
from agent.daemon.api.many_sites import answer_within, ask_fleet, sort_for_sample
from agent.daemon.api.roles import PageRoute
from agent.daemon.api.site_listing import LISTED_MAX
from agent.drivers.system.clock import monotonic_s, thread_cpu_s, wall_s
from agent.features.web_ui.daemon.history.curves import Curves
from agent.features.web_ui.daemon.history.site_history import read_selection
from agent.features.web_ui.daemon.page.loop_share import PAUSE
from agent.features.web_ui.daemon.page.shared_answers import FOLLOWED_S
from agent.features.web_ui.drivers.history_file import Period
from agent.features.web_ui.logic.answers import FleetHistory, HistoryProgress, HistorySites, MissingSite
from agent.foundation.errors import AtollError, Busy, Malformed, NotFound, TooOld, Unreachable
from agent.wire.history_points import Curve
from agent.wire.messagepack_codec import unpack
from agent.wire.question_types import History, HistoryRequest
from agent.wire.questions import HISTORY, Question

ASKED_AT_ONCE = 8
ANSWER_S = 8.0
"""A site that takes longer is named as missing, so that it does not hold up the curves of the others."""
WAIT_S = 1.0
"""A request waits this long for the first answers; then the page shows the progress."""
FRESH_S_MAX, RETRY_S = 600.0, 10.0
"""Longest time for which curves are reused, and the pause before asking again if no site has answered.

A site that was offline may be back long before the next step, and asking again after no answer costs little.
"""
KEPT_MAX = 16
"""Selections whose curves are kept, or are being asked for."""
CURVE_BYTES_MAX = 256 << 10
"""Above the longest real answer; a longer one would only take the loop's time."""
OLDER = "it runs an older version of Atoll, which keeps no history"

Ask = Callable[[str, Question[HistoryRequest, History], HistoryRequest], Awaitable[History]]
"""See ``SiteQuestions.ask``."""
Names = Callable[[], Collection[str]]


@dataclass(slots=True)
class _Selection:
    """The curves of one period, site and model."""

    asking: asyncio.Task[None] | None = None
    progress: HistoryProgress = field(default_factory=HistoryProgress)
    body: bytes = b""
    fresh_until: float = 0.0


class PageHistory:
    """Asks sites only while somebody looks: one site six times in each step of the period, and all sites once."""

    def __init__(self, ask: Ask, sites: Names, models: Names) -> None:
        """``sites``: all, also those that are away."""
        self._ask, self._sites, self._models = ask, sites, models
        self._kept: dict[tuple[Period, str, str], _Selection] = {}
        self._computing = asyncio.Lock()

    def routes(self) -> list[web.RouteDef]:
        """Routes of this module."""
        return [PageRoute("viewer", web.get("/data/history", itemized(self._history)))]

    async def _history(self, request: web.Request) -> web.Response:
        (period, model), site = read_selection(request.query), request.query.get("site", "")
        kept = self._selection((period, site, model))
        if kept.asking is None and monotonic_s() >= kept.fresh_until:
            names = self._sites()
            if site and site not in names:
                raise NotFound(f"no site is called {site!r:.80}", mend="atoll members lists them")
            arguments: HistoryRequest = {"period": request.query.get("period", "hour"), "model": model}
            kept.asking = asyncio.create_task(self._collect(kept, period, site, names, arguments))
            await asyncio.wait([kept.asking], timeout=WAIT_S)
        if not kept.body:
            return answer(kept.progress)
        return web.Response(body=kept.body, content_type="application/json")

    def _selection(self, key: tuple[Period, str, str]) -> _Selection:
        if key not in self._kept and len(self._kept) >= KEPT_MAX:
            oldest = next((other for other, kept in self._kept.items() if kept.asking is None), None)
            if oldest is None:
                raise Busy("too many curves are being asked for", mend="wait a moment")
            del self._kept[oldest]
        kept = self._kept[key] = self._kept.pop(key, _Selection())
        if kept.asking is None and monotonic_s() > kept.fresh_until + FOLLOWED_S:
            kept.body = b""  # nobody has looked for a while, and old curves would pass for new ones
        return kept

    async def _collect(
        self, kept: _Selection, period: Period, site: str, names: Collection[str], arguments: HistoryRequest
    ) -> None:
        meant = [site] if site else sort_for_sample(names)
        asked = meant[:LISTED_MAX]
        curves = Curves(period, wall_s())
        kept.progress = HistoryProgress(asked=len(asked), answered=0)

        async def add_curve(name: str) -> None:
            try:
                reply = await answer_within(ANSWER_S, self._ask(name, HISTORY, arguments))
            finally:
                kept.progress.answered += 1
            heard_at = wall_s()
            async with self._computing:
                began_s = thread_cpu_s()
                try:
                    curves.add(name, _curve(reply), heard_at, is_withheld=reply.get("is_withheld", False))
                finally:
                    await asyncio.sleep(PAUSE * (thread_cpu_s() - began_s))

        try:
            found = await ask_fleet(meant, add_curve, at_once=ASKED_AT_ONCE)
        finally:
            kept.asking = None
        sites = HistorySites(
            site_count=len(meant),
            asked=len(asked),
            sites=sorted(names),
            models=sorted(self._models()),
            missing=[
                MissingSite(name=name, why=explain_missing(error)) for name, error in sorted(found.failures.items())
            ],
            unanswered=found.list_unanswered(),
        )
        kept.body = orjson.dumps(FleetHistory.merge(curves.result(), sites))
        fresh_s = min(period.step_s / 6 if site else period.step_s, FRESH_S_MAX)
        kept.fresh_until = monotonic_s() + (fresh_s if found.answers else RETRY_S)


def _curve(reply: History) -> Curve:
    try:
        return unpack(Curve, base64.b64decode(reply["curve"]), CURVE_BYTES_MAX)
    except (KeyError, TypeError, ValueError):
        raise Malformed("no curve in base64") from None


def explain_missing(error: AtollError) -> str:
    """Say why a site's curve is missing."""
    if isinstance(error, Unreachable):
        return f"it is offline: {error.why}"
    if isinstance(error, Malformed):
        return "its response cannot be read"
    if isinstance(error, TooOld):
        return OLDER
    return error.why or error.what
