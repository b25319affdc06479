"""What the web UI shows of sites.

======  ==================  =============================================================================
GET     /data/sites         see ``SiteViews.sites``; the query may have ``region``, ``find``, ``kind``, ``page``
GET     /data/sites/{name}  ``SiteDetails``
GET     /data/site-names    ``SiteNames``
======  ==================  =============================================================================

Gossip tells who is alive. The rest (version, causes, power, temperature) is in each site's report, which this site asks
for while somebody looks at that site: one after the other, and of a large fleet only those that are listed.
"""

import asyncio
import re
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from math import inf
from typing import Any, Protocol

from aiohttp import web

from agent.daemon.api.data_provenance import itemized, no_data
from agent.daemon.api.json_bodies import Json, answer
from agent.daemon.api.many_sites import answer_of, ask_each
from agent.daemon.api.roles import PageRoute
from agent.daemon.api.site_listing import LISTED_MAX, SiteFilter, by_region
from agent.drivers.system.clock import wall_s
from agent.features.web_ui.logic.site_answers import Firmware, SiteDetails, SiteNames, SitePage, SiteRow
from agent.foundation.errors import AtollError, NotFound, UsageError
from agent.logic.hardware.fleet_drift import differences, read_report
from agent.wire.answers.members import MemberBrief, MemberRow
from agent.wire.answers.status import Report

REPORT_FRESH_S = 30.0
"""Age at which a report is asked for again."""
REPORT_LIVE_S = 5.0
"""The same for the site whose details are shown."""
WATCHED_S = 60.0
"""Reports are asked for so long after somebody has looked."""
WATCHED_MAX = 3 * LISTED_MAX
"""Most watched sites: as many as can be asked within ``REPORT_FRESH_S``."""
ASKED_AT_ONCE_MAX = 4
PAUSE_S = 0.05
"""Between two questions: at most 20 sites a second."""
IDLE_S = 1.0
DIGITS = 2
"""Round trips are rounded, so that a page is told of real changes only."""
HEARD_FRESH_S = 30.0
"""How often the minutes since each site was heard are updated, for all sites at once.

If each site were updated by itself, an open page would get a change every second.
"""
REASONS_MAX = 5
_KINDS = {"alive": "good", "draining": "off", "suspect": "warning", "dead": "bad", "left": "off"}
_TROUBLE = ("bad", "warning", "off", "good")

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
        self._watched: dict[str, float] = {}
        """Until when each site is asked; those that were looked at last come first."""
        self._reports: dict[str, _Report] = {}
        self._asking: asyncio.Task[None] | None = None

    @property
    def known(self) -> Mapping[str, _Report]:
        """The reports known now."""
        return self._reports

    def watch(self, names: Sequence[str]) -> None:
        """Ask these sites for newer reports for a while, before those that were watched earlier."""
        fresh = dict.fromkeys(names, _now() + WATCHED_S)
        self._watched = dict(islice((fresh | self._watched | fresh).items(), WATCHED_MAX))
        if self._asking is None:
            self._asking = asyncio.create_task(self._ask_in_turn())

    async def fetch(self, name: str) -> _Report:
        """A report that is nearly new."""
        known = self._reports.get(name)
        if known is None or _now() - known.at >= REPORT_LIVE_S:
            await self._note(name, await answer_of(name, self._ask))
        return self._reports[name]

    async def close(self) -> None:
        """Ask no more."""
        if self._asking is not None:
            self._asking.cancel()
            await asyncio.gather(self._asking, return_exceptions=True)

    async def _ask_in_turn(self) -> None:
        while self._watched:  # again, if somebody has looked while the last answers came in
            await ask_each(self._due(), self._ask, self._note, ASKED_AT_ONCE_MAX)
        self._asking = None

    async def _due(self) -> AsyncIterator[str]:
        """Yield each watched site when its report is due, for as long as any site is watched."""
        while self._watched:
            if (name := self._next_due()) is None:
                await asyncio.sleep(IDLE_S)
                continue
            self._reports.setdefault(name, _Report(_now())).at = _now()
            yield name
            await asyncio.sleep(PAUSE_S)

    def _next_due(self) -> str | None:
        """A watched site without a report, else the one whose report is the oldest, if that is due."""
        now, reports = _now(), self._reports
        self._watched = {name: until for name, until in self._watched.items() if now < until}
        for name in [site for site in reports if site not in self._watched]:
            if now - reports[name].at >= REPORT_FRESH_S:
                del reports[name]
        ages = {name: now - reports[name].at if name in reports else inf for name in self._watched}
        oldest = max(ages, key=ages.__getitem__, default=None)
        return oldest if oldest is not None and ages[oldest] >= REPORT_FRESH_S else None

    async def _note(self, name: str, found: Json | AtollError) -> None:
        if isinstance(found, AtollError):
            self._reports[name] = _Report(_now(), problem=found.why or found.what)
        else:
            self._reports[name] = _Report(_now(), found)


class Members(Protocol):
    """See ``AdminMembers``."""

    def briefs(self) -> Sequence[MemberBrief]:
        """A few keys of every site, by name."""

    def members(self, only: Sequence[MemberBrief] | None = None) -> Sequence[MemberRow]:
        """All keys of the sites with these brief rows."""


class SiteViews:
    """Members with what their reports add."""

    def __init__(
        self,
        members: Members,
        coordinates: Callable[[Collection[str]], Mapping[str, Sequence[float]]],
        reports: SiteReports,
        places: Callable[[], Mapping[str, tuple[float, float]]],
    ) -> None:
        """See ``sites`` for ``coordinates`` and ``places``."""
        self._members, self._coordinates, self._reports = members, coordinates, reports
        self._places = places
        self._silences: dict[tuple[str, str], int | None] = {}
        self._silences_at = float("-inf")

    def sites(
        self,
        wanted: SiteFilter = SiteFilter(),  # noqa: B008 - immutable
        kind: str = "",
        page: int = 0,
        first: Sequence[str] = (),
    ) -> SitePage:
        """One page of the matching sites of this ``kind``: sites in ``first``, then sites in trouble, then by name."""
        everybody, reports = self._members.briefs(), self._reports.known
        found = wanted.apply(everybody)
        kinds = {site.site: self._kind(site) for site in found}
        regions = by_region(found, lambda site: kinds[site.site])
        regions.sort(key=lambda region: region.states["good"] + region.states["unknown"] - region.sites)
        matching = [site for site in found if kind in ("", kinds[site.site])]
        page = min(page, max(0, len(matching) - 1) // LISTED_MAX)
        if len(matching) > LISTED_MAX:
            # Reports do not count: a site would leave the page because of what is learned while it is there.
            ranks = {name: rank - len(first) for rank, name in enumerate(first)}
            matching.sort(key=lambda site: ranks.get(site.name) or _TROUBLE.index(_kind_by_gossip(site)))
        members = self._members.members(matching[page * LISTED_MAX : (page + 1) * LISTED_MAX])
        coordinates = self._coordinates([member.site for member in members])
        self._reports.watch([member.name for member in members if is_present(member)])
        rows = [
            self._with_silence(site_row(member, reports.get(member.name), coordinates.get(member.site)), member)
            for member in members
        ]
        machines = {
            name: read_report(name, report.body.get("hardware"))
            for name, report in reports.items()
            if report.body is not None
        }
        notes = differences([*machines.values()])
        for row in rows:
            if (machine := machines.get(row.name)) is not None:
                row.firmware = Firmware(
                    machine=machine.machine,
                    profile=machine.profile,
                    versions=machine.versions,
                    differences=notes[machine.site],
                )
        bodies = (report.body for report in reports.values() if report.body is not None)
        return SitePage(
            fleet_problems=sorted({str(problem) for body in bodies for problem in body.get("fleet_problems", ())})[
                :REASONS_MAX
            ],
            total=len(everybody),
            matching=len(matching),
            page=page,
            page_size=LISTED_MAX,
            counts=Counter(kinds.values()),
            regions=regions[:LISTED_MAX],
            region_count=len(regions),
            places=self._places(),
            sites=rows,
        )

    def names(self) -> list[str]:
        """The names of all sites."""
        return [brief.name for brief in self._members.briefs()]

    def _kind(self, brief: MemberBrief) -> str:
        report = self._reports.known.get(brief.name)
        if report is None or report.body is None:
            return "unknown" if (kind := _kind_by_gossip(brief)) == "good" else kind
        return health(brief, report.body)[0]

    async def site(self, name: str) -> SiteDetails:
        """One site in detail.

        Raises:
            NotFound: there is no such site.
        """
        found = [brief for brief in self._members.briefs() if brief.name == name]
        if not found:
            raise NotFound(f"there is no site {name[:80]!r}")
        (member,) = self._members.members(found[:1])
        report = await self._reports.fetch(name) if is_present(member) else None
        row = self._with_silence(site_row(member, report, None), member)
        body = None if report is None or report.body is None else Report.read(report.body)
        problem = "" if report is None else report.problem
        return SiteDetails(site=row, serving=member.serving, report=body, problem=problem)

    def _with_silence(self, row: SiteRow, member: MemberRow) -> SiteRow:
        if _now() - self._silences_at >= HEARD_FRESH_S:
            self._silences, self._silences_at = {}, _now()
        at, key = member.last_heard_at, (member.site, member.status)
        if self._silences.get(key) is None:
            self._silences[key] = None if at is None else max(0, int((wall_s() - at) // 60))
        is_heard = member.status in ("alive", "draining")
        row.silent_min = self._silences[key]
        row.last_heard_at = None if is_heard else at
        return row


def is_present(member: MemberRow) -> bool:
    """Whether a member can answer now."""
    return member.status in ("alive", "draining", "suspect")


def _kind_by_gossip(brief: MemberBrief) -> str:
    """As ``health`` without a report, but quick enough for all sites."""
    kind = _KINDS[brief.status]
    return "warning" if kind == "good" and brief.unreachable else kind


def site_row(member: MemberRow, report: _Report | None, coordinate: Sequence[float] | None) -> SiteRow:
    """A site as ``SiteViews.sites`` describes it."""
    body: Mapping[str, Any] = (report.body if report is not None and is_present(member) else None) or {}
    kind, state, causes = health(member, body)
    if kind == "good" and (report is None or report.body is None):
        kind, state = "unknown", "no report"
    return SiteRow(
        site=member.site,
        name=member.name,
        region=member.region,
        tier=member.tier,
        jurisdiction=member.jurisdiction,
        connection=member.connection,
        via=member.via,
        address=member.address,
        hidden=member.hidden,
        homes=member.homes,
        is_here=member.self_,
        kind=kind,
        state=state,
        causes=causes[:REASONS_MAX],
        rtt_ms=_rounded(member.rtt_ms),
        load=round(member.load, 2),
        models=len(member.serving),
        version=body.get("version"),
        cpu_share=body.get("cpu_share"),
        power_w=body.get("power_w"),
        temperature_c=body.get("temperature_c"),
        coordinate=coordinate,
        firmware=None,
    )


def health(member: MemberBrief, report: Mapping[str, Any]) -> tuple[str, str, list[str]]:
    """How a site is: the kind of its mark, one word, and the causes if all is not well."""
    status, away = member.status, member.away
    if status == "dead":
        return "bad", "away", [away or "no site reaches it: it is off, hangs, or has no network"]
    if status == "left":
        return "off", "left", [away or "its agent was stopped"]
    causes = [reason for reason in (member.unreachable, *report.get("reasons", ())) if reason]
    if status == "suspect":
        return ("warning", "silent", ["it does not respond; if that continues, it is marked as unreachable", *causes])
    if status == "draining":
        return "off", "draining", causes
    state = str(report.get("state", "ready"))
    if state != "ready":
        return "warning", state, causes
    return ("warning", "attention", causes) if causes else ("good", state, causes)


def routes(views: SiteViews) -> list[web.RouteDef]:
    """Routes of this module, for ``PageServer.start``."""

    async def sites(request: web.Request) -> web.Response:
        query = request.query
        if not re.fullmatch("[0-9]{1,4}", page := query.get("page", "0")):
            raise UsageError("page: expected a number from 0 to 9999")
        return answer(views.sites(SiteFilter.of_query(query), query.get("kind", ""), int(page)))

    async def names(_: web.Request) -> web.Response:
        return answer(SiteNames(names=views.names()))

    async def site(request: web.Request) -> web.Response:
        return answer(await views.site(request.match_info["name"]))

    return [
        PageRoute("viewer", web.get("/data/sites", itemized(sites))),
        PageRoute("viewer", web.get("/data/sites/{name}", itemized(site))),
        PageRoute("viewer", web.get("/data/site-names", no_data(names))),
    ]


def _rounded(value: float | None) -> float | None:
    return None if value is None else float(f"{value:.{DIGITS}g}")


def _now() -> float:
    return asyncio.get_running_loop().time()
