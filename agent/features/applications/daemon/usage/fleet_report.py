"""Makes the report of the fleet's usage.

All sites first list the ledgers that they have. The site with the latest copy of a ledger then adds it up. So each
ledger counts once, whether its own site is there, restored from a backup, or lost.

If no site may get all ledgers, the report is made in parts. A ledger belongs to the first part whose site may get it.
"""

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Final

from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.core.site_questions import SiteQuestions
from agent.features.applications.daemon.usage.site_usage import pack_json, unpack_json
from agent.features.applications.logic.answers import UsageReport
from agent.features.applications.logic.usage.departures import find_doubtful
from agent.features.applications.logic.usage.gaps import describe_gaps
from agent.features.applications.logic.usage.query import KEPT_DAYS, UsageQuery, read_query
from agent.features.applications.logic.usage.sums import Sums, add_figures, list_rows, list_targets
from agent.foundation.errors import Malformed, Unreachable, UsageError, Withheld
from agent.foundation.fleet_answers import FleetAnswers
from agent.foundation.ids import SiteId, short
from agent.logic.serving.error_responses import TooLarge
from agent.logic.training.origin_policy import WITHHELD
from agent.wire.documents.application import ApplicationEntry
from agent.wire.questions import USAGE_LEDGERS, USAGE_SUMS
from agent.wire.usage_records import (
    LEDGERS_MAX,
    Ledger,
    LedgerHead,
    LedgerList,
    LedgersRequest,
    UsageSums,
    UsageSumsRequest,
)

REPORT_ROWS_MAX: Final = 100_000
"""So many fit into an answer of the admin socket: a month by day for 1,000 applications."""
LIST_PAGES_MAX: Final = 500
"""Of one site: 200 ledgers each of 1,000 sites."""
SEARCH_S_MAX: Final = 2.0
"""For each of the two steps of ``is_kept_elsewhere``, for which ``atoll site retire`` waits."""
STEP_S_MAX: Final = 900.0
"""For all sites together. Each question has a much shorter limit of its own."""
LOSS: Final = "it has counted usage with a residency in or near these days, of which no responding site has a copy"
NO_HAND_OVER: Final = (
    "it was revoked or replaced without handing over its usage, so its last requests may be missing;"
    " if its state directory still exists, let that machine join again"
)
LATER_DAYS: Final = 90
"""How far after a report's last day copies of a former site are looked for."""


@dataclass(frozen=True, slots=True)
class FleetUsage:
    """What a report needs to know of the fleet."""

    questions: SiteQuestions
    list_sites: Callable[[], Mapping[SiteId, str]]
    """Returns the present names of all sites that are not retired, also of those that are off; this site is first."""
    list_entries: Callable[[], Mapping[str, ApplicationEntry]]
    find_place: Callable[[SiteId], str]
    """Returns the jurisdiction of a site."""
    find_last_name: Callable[[SiteId], str] = lambda _: ""
    """Returns the name of a retired site, if this site still knows it. Its ledgers may have an earlier one."""
    list_former_sites: Callable[[], Mapping[SiteId, float]] = dict
    """Returns the revoked and replaced sites; see ``find_doubtful``."""

    async def report(self, query: UsageQuery) -> UsageReport:
        """Return what the present recipient may get.

        Raises:
            TooLarge: the report has too many rows.
            UsageError: ``withheld_from`` names an unknown site.
        """
        sites = self.list_sites()
        if unknown := set(query.withheld_from).difference(sites.values()):
            raise UsageError(f"no site is called {min(unknown)!r:.80}", mend="atoll members lists them")
        earlier = {(site, self.find_place(site)) for site, name in sites.items() if name in query.withheld_from}
        asked = replace(query, withheld_from=())  # many names would not fit into a question
        wanted = LedgersRequest(tuple(asked.spell().items()), reported_in=tuple({place for _, place in earlier}))
        lists = await ask_fleet(
            sites.values(), lambda name: self._list_ledgers(name, wanted), wait_s=STEP_S_MAX, sites_max=None
        )
        lost = _find_lost(lists.answers)
        gaps = [head.ledger for listed in lists.answers.values() for head in listed.gaps]
        doubtful = await self._find_doubtful(asked, lists.answers)
        _drop_reported(lists.answers, query.withheld_from, earlier)
        sums, counted = await self._sum_ledgers(asked, lists, sites)
        problems = {name: listed.problem for name, listed in lists.answers.items() if listed.problem}
        latest = {head.ledger.site: head for head in sorted(counted, key=lambda head: head.changed_at)}
        names = {site: self.find_last_name(site) or head.ledger.site_name for site, head in latest.items()}
        names.update(sites)
        absent = {site: head.changed_at for site, head in latest.items() if sites.get(site) not in lists.answers}
        copied_until = _name_owners(absent, names, sites)
        for name in sorted({names.get(receipt.site, receipt.site_name) for receipt in lost}):
            _add_problem(problems, name, LOSS)
        for site in doubtful:
            _add_problem(problems, names.get(site) or self.find_last_name(site) or short(site), NO_HAND_OVER)
        for name, gap in describe_gaps(gaps, query, names):
            _add_problem(problems, name, gap)
        if withholding := _list_withholding(lists.answers, sites):
            reported = ",".join((*query.withheld_from, next(iter(sites.values()))))
            advice = f"for the rest, repeat this report at {withholding[0]} with --withheld-from {reported}"
            lists.failures.update(dict.fromkeys(withholding, Withheld(f"some usage is {WITHHELD}; {advice}")))
        unanswered = lists.list_unanswered()
        return UsageReport(
            since=str(query.since),
            until=str(query.until),
            time_zone=str(query.zone),
            by=list(query.by),
            application=query.application,
            model=query.model,
            withheld_from=",".join(query.withheld_from),
            is_complete=not (unanswered or problems),
            unanswered=unanswered,
            withheld_applications=_withheld_applications(lists.answers.values()),
            problems=problems,
            copied_until=copied_until,
            rows=await asyncio.to_thread(list_rows, query.by, sums),
            targets=await asyncio.to_thread(list_targets, query, sums, self.list_entries()),
        )

    async def _find_doubtful(self, query: UsageQuery, lists: Mapping[str, LedgerList]) -> list[SiteId]:
        """Return the former sites that may have served requests on these days of which nobody has a copy."""
        heads = _list_heads(lists)
        doubtful = find_doubtful(self.list_former_sites(), heads, query.start, query.end)
        if later := [
            at for at in doubtful.values() if query.end < at < math.inf
        ]:  # copies of later days would prove it
            until = min(datetime.fromtimestamp(max(later), query.zone).date(), query.until + timedelta(LATER_DAYS))
            wanted = LedgersRequest(tuple(replace(query, since=query.until, until=until).spell().items()))
            found = await ask_fleet(lists, lambda name: self._list_ledgers(name, wanted), sites_max=None)
            doubtful = find_doubtful(doubtful, _list_heads(found.answers), query.start, query.end)
        return [*doubtful]

    async def is_kept_elsewhere(self, heads: list[LedgerHead], now: float) -> bool:
        """Whether others have the copies that this site keeps for members, which may be lost or restored."""
        sites = dict(list(self.list_sites().items())[1:])
        since = datetime.fromtimestamp(now, UTC).date() - timedelta(KEPT_DAYS - 1)
        query = read_query({"since": str(since)}, now)
        wanted = LedgersRequest(tuple(query.spell().items()))
        copies = (head for head in heads if head.ledger.site in sites and head.ledger.receipt_for is None)
        lacking = {head.ledger.id: head for head in copies if query.overlaps(head.ledger)}

        async def search(name: str) -> None:
            if not lacking:
                return
            listed = await self._list_ledgers(name, wanted)
            for head in (*listed.heads, *listed.gaps):
                if head.ledger.id in lacking and head.sequence >= lacking[head.ledger.id].sequence:
                    del lacking[head.ledger.id]

        owners = {sites[head.ledger.site] for head in lacking.values()}
        for names in (owners, set(sites.values()) - owners):
            await ask_fleet(names, search, wait_s=SEARCH_S_MAX, sites_max=None)
        return not lacking

    async def _list_ledgers(self, name: str, wanted: LedgersRequest) -> LedgerList:
        pages = []
        for _ in range(LIST_PAGES_MAX):
            answer = await self.questions.ask(name, USAGE_LEDGERS, pack_json(wanted))
            page = unpack_json(LedgerList, answer)
            pages.append(page)
            if not page.has_more:
                return _join_pages(pages)
            wanted = replace(wanted, after=page.last)
        raise Unreachable(f"{name} cannot list its usage", why="it has too many ledgers; ask for fewer days")

    async def _sum_ledgers(
        self, query: UsageQuery, lists: FleetAnswers[LedgerList], sites: Mapping[SiteId, str]
    ) -> tuple[Sums, list[LedgerHead]]:
        """Return the sums and their ledgers. A site that fails now becomes a failure in ``lists``."""
        sums: Sums = {}
        counted: dict[bytes, LedgerHead] = {}

        async def add_site(name: str) -> None:
            _check_size(sums)
            for key, figures in (await self._ask_sums(name, query, chosen[name])).items():
                add_figures(sums, key, figures)
            counted.update((head.ledger.id, head) for head in chosen[name])

        # Each further round has lost a site, so this ends.
        while chosen := _choose_copies(lists.answers, counted, sites):
            found = await ask_fleet(chosen, add_site, wait_s=STEP_S_MAX, sites_max=None)
            _check_size(sums)
            for name, error in found.failures.items():
                if isinstance(error, TooLarge):
                    raise error
                del lists.answers[name]
                lists.add(name, error)
        return sums, list(counted.values())

    async def _ask_sums(self, name: str, query: UsageQuery, heads: list[LedgerHead]) -> Sums:
        sums: Sums = {}
        ids = tuple(head.ledger.id for head in heads)
        parameters = tuple(query.spell().items())
        waiting = [UsageSumsRequest(parameters, ids[at : at + LEDGERS_MAX]) for at in range(0, len(ids), LEDGERS_MAX)]
        while waiting:
            wanted = waiting.pop()
            answer = await self.questions.ask(name, USAGE_SUMS, pack_json(wanted))
            page = unpack_json(UsageSums, answer)
            for key, figures in page.sums:
                if len(key) != len(query.by) + 1:
                    raise Malformed(f"{name} gives no valid response", why="its sums have other groups")
                add_figures(sums, key, figures)
            _check_size(sums)
            if page.next is not None:
                waiting.append(replace(wanted, after=page.next))
        return sums


def _list_heads(lists: Mapping[str, LedgerList]) -> list[LedgerHead]:
    return [head for listed in lists.values() for head in (*listed.heads, *listed.gaps)]


def _add_problem(problems: dict[str, str], site: str, problem: str) -> None:
    problems[site] = f"{problems[site]}; {problem}" if site in problems else problem


def _withheld_applications(lists: Iterable[LedgerList]) -> list[str]:
    return sorted({name for listed in lists if listed.withheld for name in listed.withheld_applications})


def _name_owners(
    times: Mapping[SiteId, float], names: Mapping[SiteId, str], sites: Mapping[SiteId, str]
) -> dict[str, float]:
    """Give each site a key of its own, although retired ones may have had the name of another."""
    bearers = Counter(sites.values())
    named = {}
    for site in sorted(times, key=times.__getitem__, reverse=True):
        name = names[site]
        if site not in sites:
            name = _mark_replaced(name, successors=bearers[name])
            bearers[names[site]] += 1
        named[name] = times[site]
    return named


def _mark_replaced(name: str, successors: int) -> str:
    if successors == 0:
        return name
    return f"{name} (replaced)" if successors == 1 else f"{name} (replaced {successors})"


def _join_pages(pages: list[LedgerList]) -> LedgerList:
    return replace(
        pages[-1],
        heads=tuple(head for page in pages for head in page.heads),
        withheld=tuple({home for page in pages for home in page.withheld}),
        withheld_applications=tuple({name for page in pages for name in page.withheld_applications}),
        unlisted=tuple(ledger for page in pages for ledger in page.unlisted),
        receipts=tuple(receipt for page in pages for receipt in page.receipts),
        gaps=tuple(head for page in pages for head in page.gaps),
    )


def _find_lost(lists: Mapping[str, LedgerList]) -> list[Ledger]:
    """Return the receipts whose ledgers no site has."""
    stored = {head.ledger.id for listed in lists.values() for head in listed.heads}
    stored.update(ledger for listed in lists.values() for ledger in listed.unlisted)
    return [receipt for listed in lists.values() for receipt in listed.receipts if receipt.receipt_for not in stored]


def _drop_reported(lists: dict[str, LedgerList], names: tuple[str, ...], homes: set[tuple[SiteId, str]]) -> None:
    """Leave out what the sites of earlier parts have got regardless of labels: what they store, or have counted."""
    stored = {head.ledger.id for name in names if name in lists for head in lists[name].heads}
    for name, listed in lists.items():
        heads = tuple(head for head in listed.heads if head.ledger.id not in stored and head.ledger.home not in homes)
        withheld = tuple(home for home in listed.withheld if name not in names and home not in homes)
        lists[name] = replace(listed, heads=heads, withheld=withheld)


def _list_withholding(lists: Mapping[str, LedgerList], sites: Mapping[SiteId, str]) -> list[str]:
    """Return where the withheld usage can be read: at its own site if that has it, or else at those with copies."""
    at_home = {home for name, listed in lists.items() for home in listed.withheld if sites.get(home[0]) == name}
    keepers = {name for name, listed in lists.items() if not at_home.issuperset(listed.withheld)}
    return sorted(keepers | {sites[site] for site, _ in at_home})


def _choose_copies(
    lists: Mapping[str, LedgerList], counted: Mapping[bytes, LedgerHead], sites: Mapping[SiteId, str]
) -> dict[str, list[LedgerHead]]:
    """Give each ledger that is not counted yet to a site with its latest copy; among equals, to its own site."""
    best: dict[bytes, tuple[tuple[int, bool], str, LedgerHead]] = {}
    for name, listed in lists.items():
        for head in listed.heads:
            ledger = head.ledger
            rank = (head.sequence, sites.get(ledger.site) == name)
            if ledger.id not in counted and (ledger.id not in best or rank > best[ledger.id][0]):
                best[ledger.id] = (rank, name, head)
    chosen = defaultdict(list)
    for _, name, head in best.values():
        chosen[name].append(head)
    return chosen


def _check_size(sums: Sums) -> None:
    if len(sums) > REPORT_ROWS_MAX:
        raise TooLarge(
            f"the report has more than {REPORT_ROWS_MAX:,} rows",
            mend="ask for fewer days or groups, or for one application",
        )
