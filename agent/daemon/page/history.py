"""The web UI's curves, from the histories of one site or of all.

======  ==============  =========================================================================================
GET     /data/history   ``?period=hour|day|month&site=S&model=M``; without ``site`` or ``model``: all together
======  ==============  =========================================================================================

The answer has the keys of ``Curves.result``, and: site_count (that were meant), asked, missing [{name, why}], sites and
models (names to choose from). While the first answers are still coming, it has only asked and answered.
"""

import asyncio
import base64
import heapq
import zlib
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field

import orjson
from aiohttp import web

from agent.daemon.api.derived import itemized
from agent.daemon.api.json_bodies import Json, answer
from agent.daemon.api.many_sites import ask_sites
from agent.daemon.api.roles import PageRoute
from agent.daemon.api.site_listing import LISTED_MAX
from agent.daemon.history.curves import Curves
from agent.daemon.history.site_history import QUESTION, read_selection
from agent.daemon.page.loop_share import PAUSE
from agent.daemon.page.shared_answers import FOLLOWED_S
from agent.drivers.database.history_file import Period
from agent.drivers.system.clock import monotonic_s, thread_cpu_s, wall_s
from agent.foundation.errors import AtollError, Busy, Malformed, NotFound, Refused, Unreachable
from agent.wire.history_points import Curve
from agent.wire.messagepack_codec import unpack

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
_OLDER_SIGNS = ("older version", "does not know the question")
"""Parts of the errors with which sites of older releases refuse this question."""

Ask = Callable[[str, str, bytes], Awaitable[Json]]
"""See ``SiteQuestions.ask``."""
Names = Callable[[], Collection[str]]


@dataclass(slots=True)
class _Selection:
    """The curves of one period, site and model."""

    asking: asyncio.Task[None] | None = None
    progress: Json = field(default_factory=dict)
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
            arguments = orjson.dumps({"period": request.query.get("period", "hour"), "model": model})
            kept.asking = asyncio.create_task(self._collect(kept, period, site, names, arguments))
            await asyncio.wait([kept.asking], timeout=WAIT_S)
        if not kept.body:
            return answer(kept.progress)
        return web.Response(body=kept.body, content_type="application/json")

    def _selection(self, key: tuple[Period, str, str]) -> _Selection:
        if key not in self._kept and len(self._kept) >= KEPT_MAX:
            oldest = next((one for one, kept in self._kept.items() if kept.asking is None), None)
            if oldest is None:
                raise Busy("too many curves are being asked for", mend="wait a moment")
            del self._kept[oldest]
        kept = self._kept[key] = self._kept.pop(key, _Selection())
        if kept.asking is None and monotonic_s() > kept.fresh_until + FOLLOWED_S:
            kept.body = b""  # nobody has looked for a while, and old curves would pass for new ones
        return kept

    async def _collect(
        self, kept: _Selection, period: Period, site: str, names: Collection[str], arguments: bytes
    ) -> None:
        # Of a large fleet a sample, the same each time.
        meant = [site] if site else names
        asked = heapq.nsmallest(LISTED_MAX, meant, key=lambda one: zlib.crc32(one.encode()))
        curves, missing = Curves(period, wall_s()), dict[str, str]()
        kept.progress = {"asked": len(asked), "answered": 0}

        async def ask(name: str) -> tuple[Json, float]:
            try:
                async with asyncio.timeout(ANSWER_S):
                    return await self._ask(name, QUESTION, arguments), wall_s()
            except TimeoutError:
                raise Unreachable(name, why=f"no answer within {ANSWER_S:g} s") from None

        async def heard(name: str, reply: tuple[Json, float] | AtollError) -> None:
            if isinstance(reply, AtollError):
                missing[name] = _why(reply)
            else:
                async with self._computing:
                    began_s = thread_cpu_s()
                    try:
                        curves.add(name, _curve(reply[0]), reply[1], is_withheld=bool(reply[0].get("is_withheld")))
                    except Malformed:
                        missing[name] = "its answer cannot be read"
                    await asyncio.sleep(PAUSE * (thread_cpu_s() - began_s))
            kept.progress["answered"] += 1

        try:
            await ask_sites(asked, ask, heard, ASKED_AT_ONCE)
        finally:
            kept.asking = None
        kept.body = orjson.dumps(
            curves.result()
            | {
                "site_count": len(meant),
                "asked": len(asked),
                "sites": sorted(names),
                "models": sorted(self._models()),
                "missing": [{"name": name, "why": why} for name, why in sorted(missing.items())],
            }
        )
        fresh_s = min(period.step_s / 6 if site else period.step_s, FRESH_S_MAX)
        kept.fresh_until = monotonic_s() + (fresh_s if len(missing) < len(asked) else RETRY_S)


def _curve(reply: Json) -> Curve:
    try:
        return unpack(Curve, base64.b64decode(reply["curve"]), CURVE_BYTES_MAX)
    except (KeyError, TypeError, ValueError):
        raise Malformed("no curve in base64") from None


def _why(error: AtollError) -> str:
    if isinstance(error, Unreachable):
        return f"it is offline: {error.why}"
    if isinstance(error, Refused) and any(sign in error.why for sign in _OLDER_SIGNS):
        return OLDER
    return error.why or error.what
