"""Wires the erasures for the fleet. Their code is loaded when a site first needs it, because many never do."""

import asyncio
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from aiohttp import web

from agent.config.settings import SiteSettings
from agent.daemon.api.derived import open_to_members
from agent.daemon.audit.feature import AuditFeature
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.findings import Finding
from agent.daemon.trust.feature import TrustFeature
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.mesh.server import Handle
from agent.drivers.system.keystore import SiteKeys
from agent.features.erasure.settings import ErasurePart
from agent.features.learning.daemon.feature import Learning
from agent.features.learning.daemon.supervisor import LearningSupervisor
from agent.foundation.ids import SiteId
from agent.foundation.state_entries import StateFolder
from agent.wire.erasure_messages import ErasureCall
from agent.wire.mesh_calls import Call, Reply

if TYPE_CHECKING:
    from agent.features.erasure.daemon.parts import Parts


async def wire_erasures(core: Core) -> Feature:
    """Every site passes orders on, whether or not it takes part."""
    supervisor = core.get_feature(Learning).supervisor
    supervisor.list_excepted = lambda: core.settings.get_section(ErasurePart).except_datasets
    renewing = core.get_feature(TrustFeature).renewing
    erasures = _Erasures(core, core.get_feature(AuditFeature).log, supervisor, lambda: renewing.keys)
    core.lifecycle.close_later(erasures.close)
    return Feature(
        routes=[
            web.post("/1/erasures/draft", erasures.draft),
            web.post("/1/erasures", erasures.place_order),
            web.post("/1/erasures/{id}/receipt", erasures.issue),
            web.get("/1/erasures", erasures.list_orders),
        ],
        calls=[erasures.wrap],
        checks=[open_to_members(erasures.checks)],
        tasks=[erasures.run],
        reconfigure=[erasures.reconfigure],
    )


class _Erasures:
    def __init__(
        self, core: Core, audit: AuditLog, supervisor: LearningSupervisor, keys: Callable[[], SiteKeys]
    ) -> None:
        self._core = core
        self._audit = audit
        self._supervisor = supervisor
        self._keys = keys
        self._parts: Parts | None = None
        self._loaded = asyncio.Event()

    def _load(self) -> "Parts":
        if self._parts is None:
            from agent.features.erasure.daemon.parts import Parts  # noqa: PLC0415 - loaded on first use

            self._parts = Parts(self._core, self._audit, self._supervisor, self._keys)
            self._loaded.set()
        return self._parts

    async def run(self) -> None:
        settings = self._core.settings
        folders = (settings.samples_dir, settings.state_dir / StateFolder.ERASURES)
        if not (settings.get_section(ErasurePart).is_given or any(folder.exists() for folder in folders)):
            await self._loaded.wait()
        await self._load().upkeep.run()

    async def close(self) -> None:
        if self._parts:
            await self._parts.book.close()

    def reconfigure(self, settings: SiteSettings) -> None:
        if self._parts or settings.get_section(ErasurePart).is_given:
            self._load().book.changed.set()

    def checks(self) -> Iterable[Finding]:
        return self._parts.upkeep.checks() if self._parts else ()

    def wrap(self, others: Handle) -> Handle:
        async def handle(sender: SiteId, message: Call) -> Reply:
            if isinstance(message, ErasureCall):
                return await self._load().exchange.handle(sender, message)
            return await others(sender, message)

        return handle

    async def draft(self, request: web.Request) -> web.Response:
        return await self._load().desk.draft(request)

    async def place_order(self, request: web.Request) -> web.Response:
        return await self._load().desk.place_order(request)

    async def issue(self, request: web.Request) -> web.Response:
        return await self._load().desk.issue(request)

    async def list_orders(self, request: web.Request) -> web.Response:
        return await self._load().desk.list_orders(request)
