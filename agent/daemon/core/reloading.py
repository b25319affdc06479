"""Applies new settings to the running site, and remembers which of them wait for a restart."""

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

from agent.config.live_settings import changed_keys, running_after
from agent.config.read import DEFAULT_PATH, load
from agent.config.settings import SiteSettings
from agent.foundation.errors import AtollError
from agent.foundation.frozen_struct import Struct

Reconfigure = Callable[[SiteSettings], object]
"""Applies settings in which only live keys have changed. It neither waits nor fails, so no change is half applied."""

_log = logging.getLogger("atoll.settings")


class Outcome(Struct):
    """What became of new settings, by key (``agent.config.live_settings``)."""

    applied: tuple[str, ...]
    needs_restart: tuple[str, ...]
    """Changed keys that need a restart, including the keys of earlier changes that are not in effect yet."""


class Reloading:
    """The settings that run, and those that are wanted."""

    def __init__(self, settings: SiteSettings, config: Path | None, reconfigure: Reconfigure) -> None:
        """``settings``: the settings at the start. ``config``: their file; None: the packaged file."""
        self.running = self.wanted = settings
        self.needs_restart: tuple[str, ...] = ()
        self.read: Callable[[], SiteSettings] = lambda: load(config or DEFAULT_PATH)
        """Returns the settings that a start would use now, or raises ``ConfigError``; it may block."""
        self._reconfigure = reconfigure
        self._reading = asyncio.Lock()
        """Serializes reloads, so that settings that were read earlier never replace newer settings."""

    async def reload(self) -> Outcome:
        """Read the settings again, and apply them.

        Raises:
            ConfigError: they are wrong; nothing has changed.
        """
        async with self._reading:
            try:
                wanted = await self._read_latest()
            except AtollError as error:
                _log.warning("the settings stay as they were: %s", error)
                raise
            return self.apply(wanted)

    async def _read_latest(self) -> SiteSettings:
        """Read the settings, and again if ``apply`` was called meanwhile, so that stale settings do not undo it."""
        while True:
            before = self.wanted
            wanted = await asyncio.to_thread(self.read)
            if self.wanted is before:
                return wanted

    def apply(self, wanted: SiteSettings) -> Outcome:
        """Use the live keys of ``wanted`` from now on; the others keep their values until the site restarts."""
        running = running_after(self.running, wanted)
        outcome = Outcome(changed_keys(self.running, running), changed_keys(running, wanted))
        is_news = outcome.needs_restart != self.needs_restart
        self.running, self.wanted, self.needs_restart = running, wanted, outcome.needs_restart
        if outcome.applied:
            self._reconfigure(running)
            _log.info("settings applied: %s", ", ".join(outcome.applied))
        if outcome.needs_restart and is_news:
            _log.warning("settings that need a restart: %s", ", ".join(outcome.needs_restart))
        return outcome
