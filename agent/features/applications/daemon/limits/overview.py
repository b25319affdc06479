"""Shows operators what is left of each limit, and warns them before a quota ends."""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from aiohttp import web

from agent.daemon.api.json_bodies import answer
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.findings import Audience, Finding
from agent.daemon.core.site_names import name_of, name_some
from agent.daemon.core.site_questions import recipient_at
from agent.drivers.mesh.server import Handle
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.features.applications.daemon.limits.directory import Directory
from agent.features.applications.daemon.limits.exchange import Exchange, call_site
from agent.features.applications.daemon.limits.recount import Recount
from agent.features.applications.logic.answers import LimitedApplication, LimitList
from agent.features.applications.logic.limits.coordinator import Coordinator
from agent.features.applications.logic.limits.terms import (
    KEYS,
    QUOTAS,
    describe_balance,
    format_limit,
    read_limits,
    read_zone,
)
from agent.foundation.errors import AtollError, NotFound
from agent.foundation.ids import SiteId
from agent.wire.documents.application import ApplicationEntry
from agent.wire.limit_messages import BalancesRequest, Statement, Statements
from agent.wire.mesh_calls import Call, Reply
from agent.wire.origin import Origin

UNANSWERED_S_MAX: Final = 120.0
"""A lost coordinator is replaced much sooner."""


@dataclass(frozen=True, slots=True)
class Overview:
    """The operator's view of the limits."""

    core: Core
    coordinator: Coordinator
    directory: Directory
    exchange: Exchange
    recount: Recount

    def wrap(self, others: Handle) -> Handle:
        """Handle ``BalancesRequest``; pass all other calls to ``others``."""

        async def handle(sender: SiteId, message: Call) -> Reply:
            if not isinstance(message, BalancesRequest):
                return await others(sender, message)
            site = self.core.site
            statements = []
            for name in message.applications:
                entry = self.directory.entries.get(name)
                if entry and (sender == site.me or recipient_at(site, sender).may_get(_list_origins(entry))):
                    balances = self.coordinator.list_balances(name, monotonic_s(), wall_s())
                    is_recounted = self.recount.is_complete(name) or QUOTAS.isdisjoint(read_limits(entry))
                    statements.append(Statement(name, balances, is_recounted))
            return Statements(tuple(statements))

        return handle

    async def show(self, request: web.Request) -> web.Response:
        """``GET /1/limits[?application=NAME]``: asks only the coordinators."""
        entries = self.directory.entries
        wanted = request.query.get("application")
        if wanted and wanted not in entries:
            raise NotFound(f"no application called {wanted!r:.80} has limits", mend="atoll limits lists those that do")
        groups = self.directory.group([wanted] if wanted else entries)
        found = await asyncio.gather(*(self._ask(site, [entries[name] for name in names]) for site, names in groups))
        rows = sorted((row for rows in found for row in rows), key=lambda row: row.application)
        return answer(LimitList(applications=rows))

    async def _ask(self, coordinator: SiteId, entries: list[ApplicationEntry]) -> list[LimitedApplication]:
        name = name_of(self.core.site, coordinator)
        statements = {}
        problem = f"its residency excludes this site, or {name} does not have its entry yet"
        try:
            reply = await call_site(self.core, coordinator, BalancesRequest(tuple(entry.name for entry in entries)))
            if isinstance(reply, Statements):
                statements = {statement.application: statement for statement in reply.statements}
        except AtollError as error:
            problem = f"its coordinator {name} does not respond: {error.what}"

        rows = []
        for entry in entries:
            row = LimitedApplication(application=entry.name, coordinator=name, limits={}, problem=problem)
            rows.append(row)
            if entry.name not in statements:
                continue
            sizes = read_limits(entry)
            zone = read_zone(entry)
            for balance in statements[entry.name].balances:
                if balance.limit in sizes:
                    row.limits[KEYS[balance.limit]] = describe_balance(balance, sizes[balance.limit], zone)
            row.problem = ""
            if not statements[entry.name].is_recounted:
                row.problem = f"it may have used more: {name} has not read the stored usage of every site"
        return rows

    def check_quotas(self) -> Iterator[Finding]:
        """Yield advice for each quota that ends. A substitute does not repeat what the usual coordinator has told."""
        for quota in self.coordinator.list_ending(wall_s()):
            name = quota.application
            is_own = self.directory.coordinators[name] == self.core.site.me
            is_news = quota.was_watched or not self.directory.is_substitute(name)
            used = "up" if quota.part == 1 else f"{100 * quota.part:g} % of"
            yield Finding(
                "quota",
                "advice",
                f"application {name} has used {used} its quota of {format_limit(quota.limit, quota.size)}",
                f"atoll limits {name} shows what is left; to allow more, raise {KEYS[quota.limit]} with atoll apply",
                scope="site" if is_own and is_news else "elsewhere",
                readers=~Audience.STATUS if is_own else Audience.ALERTS,
                alert_key=f"quota {name} {KEYS[quota.limit]} {quota.size} {quota.part:.0%}",
                origins=_list_origins(self.directory.entries[name]),
            )

    def check_contact(self) -> Iterator[Finding]:
        """Yield advice if this site's use does not reach a coordinator."""
        since = self.exchange.unanswered_since
        silent = {self.directory.coordinators[name] for name in since if monotonic_s() - since[name] > UNANSWERED_S_MAX}
        if silent:
            yield Finding(
                "limit-reports",
                "advice",
                f"reports on applications' limits do not reach {name_some(self.core.site, list(silent))},"
                " so this site keeps to its last share of them",
                "atoll peers --why says why a site cannot be called",
            )


def _list_origins(entry: ApplicationEntry) -> tuple[Origin, ...]:
    return (Origin("request", residency=entry.residency),) if entry.residency else ()
