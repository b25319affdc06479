"""Keeps a feature's code unloaded until the site needs it.

A feature that few sites use declares a ``Dormant``. The site then has a ``DormantFeature`` in its place, which imports
and wires the feature at the first of these:

- the start, if it ``is_used``, or the site has one of its documents or stored keys;
- a reload, a changed document, a health check or the next of the regular looks, if it then ``is_used``;
- one of its routes, questions, calls, documents or logins, or its part of a sealed note;
- another feature's ``Core.get_feature``.

Waking never awaits. So it happens once however many callers there are, and nothing can arrive while it lasts. It blocks
the event loop as long as the imports take, which is some hundredths of a second.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from types import UnionType
from typing import Any, Final, NoReturn

from aiohttp import web
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.config.holding_kinds import HoldingKind
from agent.config.settings import SiteSettings
from agent.daemon.api.data_provenance import NO_DATA, Answerer, DataOutput, itemized, no_data
from agent.daemon.api.logins import Login
from agent.daemon.api.roles import View, with_handler
from agent.daemon.core.feature_interface import Core, Feature, load_wiring
from agent.daemon.core.findings import Finding
from agent.daemon.core.holdings import Change, Found
from agent.daemon.core.output_filtering import guarded, guarded_route
from agent.daemon.core.store_queries import read_meta
from agent.daemon.core.witness_records import RecordContributor
from agent.drivers.mesh.server import Handle
from agent.drivers.system.ticks import sleep_until_tick
from agent.foundation.errors import Busy
from agent.foundation.ids import SiteId
from agent.logic.identity.login_handshake import Purpose
from agent.wire.catalog_documents import Body
from agent.wire.mesh_calls import Call, Declined, Reply
from agent.wire.questions import Question

LOOK_EVERY_S: Final = 10.0
"""Members and files change without notice to features."""
STOPPING: Final = "the site is stopping"

_log = logging.getLogger("atoll.features")


def _refuse(_request: web.Request) -> NoReturn:
    raise AssertionError("DormantFeature replaces this handler")


WAKE: Final[DataOutput[Awaitable[web.StreamResponse]]] = itemized(_refuse)
"""The handler of each route in a ``Dormant``."""


@dataclass(frozen=True, kw_only=True)
class Dormant:
    """What wakes a feature, and what the site shows of it until then. Its module imports little of the feature.

    The fields that ``Feature`` has too must name exactly what the wired feature has, or it does not wake.
    """

    is_used: Callable[[Core], bool]
    """Whether it has work or something to report without being asked. It is called often, so it must be quick."""
    used_by_documents: Sequence[type[Body]] = ()
    """The further kinds of documents that ``is_used`` reads."""
    stored_keys: Sequence[str] = ()
    """The rows of the table ``meta`` with which it must go on after a restart."""
    routes: Sequence[web.RouteDef] = ()
    """With their roles, and with the handler ``WAKE``."""
    views: Sequence[View] = ()
    questions: Sequence[Question[Any, Any]] = ()
    calls: Sequence[type | UnionType] = ()
    documents: Sequence[type[Body]] = ()
    holdings: Sequence[HoldingKind] = ()
    """A site has none of these unless the feature ``is_used``."""
    login_servers: Sequence[Purpose] = ()
    note_parts: Sequence[str] = ()
    slow_findings: Sequence[Finding] = ()
    """What its slow checks find while it is not used. Its other checks find nothing then."""
    metrics: str = ""
    """Its metrics while it is not used."""


class DormantFeature(Feature):
    """Has a feature's place in the site's order for good, and passes on to it what arrives."""

    def __init__(self, core: Core, name: str, dormant: Dormant) -> None:
        """Use ``add``."""
        self.wiring = name
        self.dormant = dormant
        self.wired: Feature | None = None
        self._core = core
        self._closers = core.lifecycle.reserve_closers()
        self._is_prepared = False
        self._has_woken = asyncio.Event()
        super().__init__(
            routes=[with_handler(route, itemized(partial(self._serve, route))) for route in dormant.routes],
            views=dormant.views,
            questions=[self._make_answerer(question) for question in dormant.questions],
            calls=[self._wrap] if dormant.calls else [],
            slow_checks=[no_data(lambda: dormant.slow_findings)],
            documents={
                **dict.fromkeys(dormant.used_by_documents, self.wake_if_used),
                **{kind: partial(self._follow, kind) for kind in dormant.documents},
            },
            holdings={kind: no_data(partial(self._find, kind)) for kind in dormant.holdings},
            login_servers={purpose: partial(self._serve_login, purpose) for purpose in dormant.login_servers},
            note_parts=[
                RecordContributor(part, _read_nothing, partial(self._merge, part)) for part in dormant.note_parts
            ],
            prepare=self._prepare,
            tasks=[self._run],
            metrics=[no_data(lambda: dormant.metrics)],
            reconfigure=[self._reconfigure],
        )

    @classmethod
    async def add(cls, core: Core, name: str, dormant: Dormant) -> "DormantFeature":
        """Add it to a site that is starting, awake if it is needed. ``name``: its function, as ``module:name``."""
        has_stored = any([await read_meta(core.store, key) is not None for key in dormant.stored_keys])
        feature = core.add(cls(core, name, dormant))
        if has_stored or any(map(core.site.catalog.of_kind, dormant.documents)) or dormant.is_used(core):
            wired = feature.wake()
            if wired.resume:
                await wired.resume()
        return feature

    def wake(self) -> Feature:
        """Return the wired feature.

        Raises:
            Busy: it is too late to wire it, because nothing would close it.
        """
        if self.wired is not None:
            return self.wired
        if self._is_too_late:
            raise Busy(STOPPING)
        wire: Callable[[Core], Feature] = load_wiring(self.wiring, is_on_demand=True)
        with self._core.lifecycle.collect_closers(self._closers):
            wired = wire(self._core)
        differences = self._list_differences(wired)
        assert not differences, f"{self.wiring} differs from its Dormant in {', '.join(differences)}"
        self.wired = wired
        self.checks, self.slow_checks = wired.checks, wired.slow_checks
        self.metrics, self.processes = wired.metrics, wired.processes
        self._core.holdings.register(wired.holdings)
        for part in wired.note_parts:
            self._core.notes.add(part)
        self._has_woken.set()
        _log.debug("loaded %s", self.wiring)
        return wired

    def wake_if_used(self) -> None:
        """Wake it if it has work."""
        if self.wired is None and not self._is_too_late and self.dormant.is_used(self._core):
            self.wake()

    def get_wired(self, kind: type[Feature]) -> Feature:
        """Wake it if ``kind`` is defined beside its function, because another feature builds on it."""
        return self.wake() if self.wiring.startswith(f"{kind.__module__}:") else self

    @property
    def _is_too_late(self) -> bool:
        return self.wired is None and self._closers.is_closed

    def _list_differences(self, wired: Feature) -> list[str]:
        declared, found = _outline(self), _outline(wired)
        declared["documents"] = set(self.dormant.documents)
        return [field for field in declared if declared[field] != found[field]]

    async def _prepare(self) -> None:
        if self.wired is not None and not self._is_prepared:
            self._is_prepared = True
            if self.wired.prepare:
                await self.wired.prepare()

    async def _run(self) -> None:
        await self._has_woken.wait()
        await self._prepare()
        for task in self.wake().tasks:
            self._core.driver.spawn(task())

    def _reconfigure(self, settings: SiteSettings) -> None:
        if self.wired is None:
            self.wake_if_used()  # it is wired with the new settings
            return
        for reconfigure in self.wired.reconfigure:
            reconfigure(settings)

    def _follow(self, kind: type[Body]) -> None:
        if not self._is_too_late:
            self.wake().documents[kind]()

    async def _serve(self, declared: web.RouteDef, request: web.Request) -> web.StreamResponse:
        (route,) = (route for route in self.wake().routes if _outline_route(route) == _outline_route(declared))
        handler: Callable[[web.Request], Awaitable[web.StreamResponse]] = guarded_route(route).handler
        return await handler(request)

    def _make_answerer(self, question: Question[Any, Any]) -> Answerer:
        async def answer(arguments: Mapping[str, Any], by: str) -> Mapping[str, Any]:
            (wired,) = (wired for wired in self.wake().questions if wired.question is question)
            return await guarded(wired)(arguments, by)

        answerer = Answerer(answer)
        answerer.question = question
        answerer.origins, answerer.detail, answerer.is_itemized = NO_DATA, "figures", True  # the wired one is guarded
        return answerer

    def _wrap(self, others: Handle) -> Handle:
        kinds = tuple(self.dormant.calls)

        async def handle(sender: SiteId, message: Call) -> Reply:
            if not isinstance(message, kinds):
                return await others(sender, message)
            if self._is_too_late:
                return Declined(STOPPING)
            handler = others
            for wrap in self.wake().calls:
                handler = wrap(handler)
            return await handler(sender, message)

        return handle

    async def _find(self, kind: HoldingKind, site: SiteId, change: Change) -> Found:
        self.wake_if_used()
        return await self._core.holdings.find(kind, site, change) if self.wired else []

    async def _serve_login(self, purpose: Purpose, key: Ed25519PublicKey, login: Login) -> asyncio.Protocol:
        return await self.wake().login_servers[purpose](key, login)

    async def _merge(self, name: str, content: bytes) -> None:
        if content:
            (part,) = (part for part in self.wake().note_parts if part.name == name)
            await part.merge(content)


async def keep_looking(core: Core) -> None:
    """Wake the features that have come into use, until cancelled."""
    while True:
        await sleep_until_tick(LOOK_EVERY_S)
        for feature in core.features:
            feature.wake_if_used()


async def _read_nothing() -> bytes:
    return b""


def _outline(feature: Feature) -> dict[str, object]:
    """Return what the site has registered of a feature, which cannot change when it wakes."""
    return {
        "routes": [_outline_route(route) for route in feature.routes],
        "views": list(feature.views),
        "questions": {answerer.question.name for answerer in feature.questions},
        "calls": bool(feature.calls),
        "documents": set(feature.documents),
        "holdings": set(feature.holdings),
        "login_servers": set(feature.login_servers),
        "note_parts": {part.name for part in feature.note_parts},
        "status": feature.status,
    }


def _outline_route(route: web.RouteDef) -> tuple[object, ...]:
    roles = (getattr(route, name, None) for name in ("role", "logins", "is_change"))
    return route.method, route.path, *roles
