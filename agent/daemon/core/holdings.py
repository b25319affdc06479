"""Finds what a site needs and holds, and says what an operation would do with it."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import field
from typing import Any, NamedTuple, get_args

from aiohttp import web

from agent.config.holding_kinds import KINDS, HoldingKind, Operation, unknown_row
from agent.daemon.api.data_provenance import NO_DATA, RECIPIENT, Origins, declared
from agent.daemon.api.json_bodies import answer
from agent.daemon.api.roles import LoginRoute, PageRoute
from agent.daemon.core.site_names import name_of
from agent.daemon.core.site_questions import HERE, SiteQuestions
from agent.drivers.system.link_timeouts import link_timeout
from agent.foundation.errors import AtollError, Refused, TooOld, UsageError
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.site.site import Site
from agent.wire.answers.holdings import HoldingRow, HoldingRows, SiteHoldings
from agent.wire.question_types import HoldingsRequest
from agent.wire.questions import HOLDINGS

ASKING_S_MAX = 8.0
"""Enough for a site behind NAT to connect, and less than a command waits for its agent."""


class Change(Struct):
    """An operation that is about to be carried out on one site."""

    operation: Operation
    lost_models: tuple[str, ...] = ()
    """What the site would not serve after a ``deploy`` or ``move``, as ``NAME`` or ``NAME:VERSION``."""
    stream_models: Mapping[str, str] = field(default_factory=dict)
    """The new model of each stream that changes with it; empty for a stream that is withdrawn."""

    def affects(self, model: str) -> bool:
        """Whether work that needs this ``NAME`` or ``NAME:VERSION`` is affected."""
        is_lost = model in self.lost_models or model.partition(":")[0] in self.lost_models
        return is_lost or self.operation not in ("deploy", "move")


class PossibleHolding(NamedTuple):
    """Something that a site may hold."""

    name: str
    why: str


Found = Iterable[str | PossibleHolding]
Finder = Callable[[SiteId, Change], Found | Awaitable[Found]]
"""Names a site's things of one kind. The site is this one, unless the kind ``is_known_to_members``."""


def always(_site: SiteId, _change: Change) -> Found:
    """The finder of something that every site has once."""
    return [""]


class Holdings:
    """The holdings of all features."""

    def __init__(self, site: Site, questions: SiteQuestions) -> None:
        self._site = site
        self._questions = questions
        self._finders: dict[HoldingKind, tuple[Finder, Origins]] = {}

    def register(self, finders: Mapping[HoldingKind, Finder]) -> None:
        """Take the holdings of a feature. Those that depend on data must say on which."""
        for kind, finder in finders.items():
            is_figure = kind.depends_on_data and not kind.is_known_to_members
            self._finders[kind] = finder, declared(finder).origins if is_figure else NO_DATA

    async def of(self, site: SiteId, change: Change, timeout_s: float = ASKING_S_MAX) -> list[HoldingRow]:
        """Return what the operator must be told about this site or another."""
        known, told = await asyncio.gather(
            self._rows(site, change, is_known_to_members=True), self._ask(site, change, timeout_s)
        )
        return known + told

    async def find(self, kind: HoldingKind, site: SiteId, change: Change) -> list[str | PossibleHolding]:
        """Return the things of one kind, as far as the present recipient may know them."""
        if kind not in self._finders:
            return [PossibleHolding("", "it has not started yet")]
        finder, origins = self._finders[kind]
        if not RECIPIENT.get().may_get(origins()):
            return [PossibleHolding("", "a residency or minimum privacy level keeps that from this site")]
        found = finder(site, change)
        return [*(await found if isinstance(found, Awaitable) else found)]

    async def _rows(self, site: SiteId, change: Change, *, is_known_to_members: bool) -> list[HoldingRow]:
        rows = []
        operation = change.operation
        for kind in KINDS.values():
            if kind.is_known_to_members != is_known_to_members or not kind.outcome(operation).text:
                continue
            by_doubt: dict[str, list[str]] = {}
            for thing in await self.find(kind, site, change):
                name, doubt = (thing, "") if isinstance(thing, str) else thing
                by_doubt.setdefault(doubt, []).extend([name] if name else [])
            rows += [kind.row(operation, sorted(names), doubt=doubt) for doubt, names in by_doubt.items()]
        return rows

    async def _ask(self, site: SiteId, change: Change, timeout_s: float) -> list[HoldingRow]:
        if site == self._site.me:
            return await self._rows(site, change, is_known_to_members=False)
        wanted: HoldingsRequest = {
            "operation": change.operation,
            "lost_models": change.lost_models,
            "stream_models": dict(change.stream_models),
        }
        why = "it does not respond"
        try:
            async with link_timeout(timeout_s):
                told = await self._questions.ask(name_of(self._site, site), HOLDINGS, wanted)
            if told.site == site.hex():  # its name may be another machine's by now
                return [
                    HoldingRow(kind=row.kind, action=row.action, text=row.text, names=row.names)
                    for row in told.holdings
                ]
        except TooOld:
            why = "it runs an older version of Atoll"
            if change.operation == "drain":
                why += " (before 0.4.0, a drained site does not serve its own streams and applications either)"
        except Refused as error:
            why = f"it declines to answer: {error.why}"
        except (AtollError, TimeoutError):
            pass
        return [unknown_row(change.operation, why)]

    async def answer(self, arguments: Mapping[str, Any], _: str) -> SiteHoldings:
        """Tell another site what only this one knows; ``arguments``: a ``Change``."""
        lost = arguments.get("lost_models", [])
        streams = arguments.get("stream_models", {})
        if not (isinstance(lost, list) and isinstance(streams, dict)):
            raise UsageError("expected a list of models, and an object with the models of streams")
        streams = {name: str(model) for name, model in streams.items()}
        change = Change(_operation(arguments), tuple(map(str, lost)), streams)
        me = self._site.me
        return SiteHoldings(site=me.hex(), holdings=await self._rows(me, change, is_known_to_members=False))

    def routes(self) -> list[web.RouteDef]:
        """``GET /1/holdings?operation=O`` of this site, or of ``site=ID`` or ``name=N``; ``urgent`` halves the wait."""

        async def show(request: web.Request) -> web.Response:
            timeout_s = ASKING_S_MAX / 2 if request.query.get("urgent") else ASKING_S_MAX
            change = Change(_operation(request.query))
            return answer(HoldingRows(holdings=await self.of(self._target(request), change, timeout_s)))

        async def dependents(request: web.Request) -> web.Response:
            """The form that the commands of earlier releases read."""
            kinds = [kind for kind in KINDS.values() if kind.is_known_to_members]
            site = self._target(request)
            return answer({kind.name: sorted(await self.find(kind, site, Change("retire"))) for kind in kinds})

        return [
            PageRoute("admin", web.get("/1/holdings", show)),
            LoginRoute("admin", web.get("/1/dependents", dependents)),
        ]

    def _target(self, request: web.Request) -> SiteId:
        if name := request.query.get("name"):
            return (
                self._site.me if name in (HERE, self._site.identity.claims.name) else self._questions.member(name).site
            )
        try:
            return SiteId(bytes.fromhex(request.query.get("site", ""))) or self._site.me
        except ValueError:
            raise UsageError("site: expected the 64 hex digits of a site's id") from None


def _operation(arguments: Mapping[str, Any]) -> Operation:
    operation: Operation = arguments.get("operation", "retire")  # which concerns everything
    if operation not in get_args(Operation):
        raise UsageError(f"operation: expected one of {', '.join(get_args(Operation))}")
    return operation
