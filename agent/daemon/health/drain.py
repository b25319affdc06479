"""Drains this site, and keeps a drain through restarts if the operator asks for that.

The file's presence is all that counts, so neither damage nor a restored database gives the site work again.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from aiohttp import web

from agent.daemon.api.data_provenance import Answerer, answer_with
from agent.daemon.api.json_bodies import answer, read_object
from agent.drivers.system.disk_errors import as_store_fault
from agent.drivers.system.state_files import remove_file, replace_file
from agent.foundation.errors import UsageError
from agent.foundation.state_entries import StateFile
from agent.logic.site.site_events_and_effects import DrainRequested
from agent.wire.answers.health import Draining
from agent.wire.questions import DRAIN, UNDRAIN

_log = logging.getLogger("atoll.questions")


class Drain:
    """Stops and resumes forwarded requests and training rounds; the site's own requests go on."""

    def __init__(self, state_dir: Path, feed: Callable[[DrainRequested], object]) -> None:
        """A kept drain is in force when this returns. ``feed`` gives an event to the site."""
        self._path = state_dir / StateFile.DRAINED
        self._feed = feed
        self._changing = asyncio.Lock()
        self.is_kept = self._path.exists()
        if self.is_kept:
            feed(DrainRequested(is_draining=True))

    async def begin(self, *, keep: object = False) -> Draining:
        """Drain the site. A drain that is kept already stays so, whatever ``keep`` says.

        Raises:
            StoreFault: the site is drained, but only until a restart.
        """
        if not isinstance(keep, bool):
            raise UsageError("keep: expected true or false")
        async with self._changing:
            self._feed(DrainRequested(is_draining=True))
            if keep and not self.is_kept:
                with as_store_fault(f"the site is drained only until a restart, as {self._path} cannot be written"):
                    await asyncio.to_thread(replace_file, self._path, b"")
                self.is_kept = True
            return Draining(draining=True, is_kept=True) if self.is_kept else Draining(draining=True)

    async def end(self) -> Draining:
        """Take work again.

        Raises:
            StoreFault: the site stays drained, since its next start would drain it unexpectedly.
        """
        async with self._changing:
            if self.is_kept:
                with as_store_fault(f"the site stays drained, as {self._path} cannot be deleted"):
                    await asyncio.to_thread(remove_file, self._path)
                self.is_kept = False
            self._feed(DrainRequested(is_draining=False))
            return Draining(draining=False)

    def questions(self) -> list[Answerer]:
        """For admins at other sites and in the web UI."""

        async def drain(arguments: Mapping[str, Any], by: str) -> Draining:
            _log.info("drained by %s", by)
            return await self.begin(keep=arguments.get("keep", False))

        async def undrain(_: Mapping[str, Any], by: str) -> Draining:
            ended = await self.end()
            _log.info("undrained by %s", by)
            return ended

        return [answer_with(DRAIN, drain), answer_with(UNDRAIN, undrain)]

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def change(request: web.Request) -> web.Response:
            wanted = await read_object(request)
            if not isinstance(wanted.get("draining"), bool):
                raise UsageError("draining: expected true or false")
            changed = await self.begin(keep=wanted.get("keep", False)) if wanted["draining"] else await self.end()
            return answer(changed)

        return [web.post("/1/draining", change)]
