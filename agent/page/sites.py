"""What the web UI shows of sites.

======  ==================  ==================================================================
GET     /data/sites         ``{"places", "sites": [...]}``, see ``SiteViews.sites``
GET     /data/sites/{name}  ``{"site": as there, "serving", "report": the whole one or None, "problem"}``
======  ==================  ==================================================================

Gossip tells who is alive, and how loaded. The rest (version, causes, power, temperature) is in each site's report, which
this site asks for while somebody looks: one site after the other, so that two hundred cost little.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from aiohttp import web

from agent.admin_api.json_bodies import Json, answer
from agent.drivers.clock import wall_s
from agent.foundation.errors import AtollError, NotFound
from agent.hardware.fleet_drift import differences, read_report

REPORT_FRESH_S = 30.0
"""Age at which a report is asked for again."""
REPORT_LIVE_S = 5.0
"""The same for the site whose details are shown."""
WATCHED_S = 60.0
"""Reports are asked for so long after somebody has looked."""
ASKED_AT_ONCE_MAX = 4
PAUSE_S = 0.05
"""Between two questions: at most 20 sites a second."""
IDLE_S = 1.0
DIGITS = 2
"""Round trips are rounded, so that a page is told of real changes only."""
HEARD_FRESH_S = 30.0
"""The minutes since sites were heard are updated for all at once, or a page would be told every second."""
REASONS_MAX = 5

_log = logging.getLogger("atoll.page")

Ask = Callable[[str], Awaitable[Json]]
"""Returns the report of a site by its name."""


@dataclass(slots=True)
class _Report:
    at: float
    body: Json | None = None
    problem: str = ""


class SiteReports:
    """The latest report of each site."""

    def __init__(self, ask: Ask) -> None:
        self._ask = ask
        self._names: Sequence[str] = ()
        self._reports: dict[str, _Report] = {}
        self._watched_until = 0.0
        self._asking: asyncio.Task[None] | None = None

    def watch(self, names: Sequence[str]) -> Mapping[str, _Report]:
        """The reports known now; newer ones of these sites are asked for."""
        self._names, self._watched_until = names, _now() + WATCHED_S
        if self._asking is None:
            self._asking = asyncio.create_task(self._ask_in_turn())
        return self._reports

    async def fetch(self, name: str) -> _Report:
        """A report that is nearly new."""
        known = self._reports.get(name)
        if known is None or _now() - known.at >= REPORT_LIVE_S:
            known = self._reports[name] = await self._request(name)
        return known

    async def close(self) -> None:
        """Ask no more."""
        if self._asking is not None:
            self._asking.cancel()
            await asyncio.gather(self._asking, return_exceptions=True)

    async def _ask_in_turn(self) -> None:
        slots = asyncio.Semaphore(ASKED_AT_ONCE_MAX)

        async def ask(name: str) -> None:
            async with slots:
                self._reports[name] = await self._request(name)

        async with asyncio.TaskGroup() as group:
            while _now() < self._watched_until:
                names = self._names
                self._reports = {name: one for name, one in self._reports.items() if name in names}
                for name in names:
                    known = self._reports.get(name)
                    if known is None or _now() - known.at >= REPORT_FRESH_S:
                        self._reports.setdefault(name, _Report(_now())).at = _now()
                        group.create_task(ask(name))
                        await asyncio.sleep(PAUSE_S)
                await asyncio.sleep(IDLE_S)
        self._asking = None

    async def _request(self, name: str) -> _Report:
        try:
            return _Report(_now(), await self._ask(name))
        except AtollError as error:
            return _Report(_now(), problem=error.why or error.what)
        except Exception:  # noqa: BLE001 - a defect must not reach the loop, whose handler would stop the site
            _log.exception("the report of %s", name)
            return _Report(_now(), problem="this site cannot read its report; see the log here")


class SiteViews:
    """Members with what their reports add."""

    def __init__(
        self,
        members: Callable[[], Sequence[Json]],
        coordinates: Callable[[], Mapping[str, Sequence[float]]],
        reports: SiteReports,
        places: Mapping[str, tuple[float, float]],
    ) -> None:
        """See ``sites`` for ``coordinates`` and ``places``; ``members`` is that of ``AdminMembers``."""
        self._members, self._coordinates, self._reports = members, coordinates, reports
        self._places = places
        self._silences: dict[tuple[str, str], int | None] = {}
        self._silences_at = float("-inf")

    def sites(self) -> Json:
        """All sites.

        Keys: places {name of a site or region: [latitude, longitude]}, sites [{site, name, region, tier,
        jurisdiction, is_here, kind (``good``, ``warning``, ``bad``, ``off``), state, causes [str], rtt_ms, load, models
        (their number), version, power_w, temperature_c, coordinate (milliseconds; the last one is the height), firmware
        (None until the site has reported: machine, profile, versions by name, differences [str]), connection, via,
        address, hidden, homes (as in ``AdminMembers.members``), silent_min (whole minutes since it was last heard, or
        None), last_heard_at (None while it is alive)}].
        """
        members, coordinates = self._members(), self._coordinates()
        reports = self._reports.watch([one["name"] for one in members if is_present(one)])
        rows = [
            site_row(one, reports.get(one["name"]), coordinates.get(one["site"])) | self._heard(one)
            for one in members
        ]
        machines = {
            name: read_report(name, one.body.get("hardware"))
            for name, one in reports.items()
            if one.body is not None
        }
        notes = differences([*machines.values()])
        for row in rows:
            if (machine := machines.get(row["name"])) is not None:
                row["firmware"] = {
                    "machine": machine.machine, "profile": machine.profile,
                    "versions": machine.versions, "differences": notes[machine.site],
                }  # fmt: skip
        return {"places": self._places, "sites": rows}

    async def site(self, name: str) -> Json:
        """One site in detail.

        Raises:
            NotFound: there is no such site.
        """
        member = next((one for one in self._members() if one["name"] == name), None)
        if member is None:
            raise NotFound(f"there is no site {name[:80]!r}")
        report = await self._reports.fetch(name) if is_present(member) else None
        row = site_row(member, report, None) | self._heard(member)
        body = None if report is None else report.body
        problem = "" if report is None else report.problem
        return {"site": row, "serving": member["serving"], "report": body, "problem": problem}

    def _heard(self, member: Json) -> Json:
        if _now() - self._silences_at >= HEARD_FRESH_S:
            self._silences, self._silences_at = {}, _now()
        at, key = member["last_heard_at"], (member["site"], member["status"])
        if self._silences.get(key) is None:
            self._silences[key] = None if at is None else max(0, int((wall_s() - at) // 60))
        is_heard = member["status"] in ("alive", "draining")
        return {"silent_min": self._silences[key], "last_heard_at": None if is_heard else at}


def is_present(member: Json) -> bool:
    """Whether a member can answer now."""
    return member["status"] in ("alive", "draining", "suspect")


def site_row(member: Json, report: _Report | None, coordinate: Sequence[float] | None) -> Json:
    """A site as ``SiteViews.sites`` describes it."""
    body: Mapping[str, Any] = (
        report.body if report is not None and is_present(member) else None
    ) or {}
    kind, state, causes = health(member, body)
    return {
        **{key: member[key] for key in ("site", "name", "region", "tier", "jurisdiction")},
        **{key: member[key] for key in ("connection", "via", "address", "hidden", "homes")},
        "is_here": member["self"], "kind": kind, "state": state, "causes": causes[:REASONS_MAX],
        "rtt_ms": _rounded(member["rtt_ms"]), "load": round(member["load"], 2),
        "models": len(member["serving"]),
        **{key: body.get(key) for key in ("version", "power_w", "temperature_c")},
        "coordinate": coordinate, "firmware": None,
    }  # fmt: skip


def health(member: Json, report: Mapping[str, Any]) -> tuple[str, str, list[str]]:
    """How a site is: the kind of its mark, one word, and the causes if all is not well."""
    status, away = member["status"], member.get("away", "")
    if status == "dead":
        return "bad", "away", [away or "no site reaches it: it is off, hangs, or has no network"]
    if status == "left":
        return "off", "left", [away] if away else []
    causes = [one for one in (member["unreachable"], *report.get("reasons", ())) if one]
    if status == "suspect":
        return (
            "warning",
            "silent",
            ["it does not answer; if that continues, it is marked as away", *causes],
        )
    if status == "draining":
        return "off", "draining", causes
    state = str(report.get("state", "ready"))
    if state != "ready":
        return "warning", state, causes
    return ("warning", "attention", causes) if causes else ("good", state, causes)


def routes(views: SiteViews) -> list[web.RouteDef]:
    """Routes of this module, for ``PageServer.start``."""

    async def sites(_: web.Request) -> web.Response:
        return answer(views.sites())

    async def site(request: web.Request) -> web.Response:
        return answer(await views.site(request.match_info["name"]))

    return [web.get("/data/sites", sites), web.get("/data/sites/{name}", site)]


def _rounded(value: float | None) -> float | None:
    return None if value is None else float(f"{value:.{DIGITS}g}")


def _now() -> float:
    return asyncio.get_running_loop().time()
