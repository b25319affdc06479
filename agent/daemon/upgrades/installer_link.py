"""Passes this site's orders on to the installer, and its journal to the site."""

import asyncio
import logging
import platform
import sys
from collections.abc import Callable
from pathlib import Path

from agent import __version__
from agent.daemon.core.effect_runner import EffectRunner
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.system.installer_files import OrderFiles, read_journal, why_fixed
from agent.foundation.errors import AtollError
from agent.logic.identity.trust_log import TrustLog
from agent.logic.site.restored_state import Program
from agent.logic.site.site_events_and_effects import InstallerReported, OrderInstaller, ReportHealth
from agent.wire.installer_messages import InstallerOrder, Journal

LOOK_S = 1.0
_log = logging.getLogger("atoll.upgrade")


def installed_program() -> Program:
    """The agent that runs here."""
    return Program(__version__, platform.machine(), why_fixed(Path(sys.prefix)))


def installed_journal() -> Journal:
    """What has become of the last order to the installer."""
    return read_journal(Path(sys.prefix))


class InstallerLink:
    """The installer of this machine, if the agent was installed as a package."""

    def __init__(self, runtime_dir: Path, blobs: BlobStore, trust: TrustLog) -> None:
        self._orders = OrderFiles(runtime_dir)
        self._blobs, self._trust = blobs, trust

    def tell(self, effect: OrderInstaller | ReportHealth) -> None:
        """Write an order, or a health report. Without either, the installer keeps the former version."""
        try:
            if isinstance(effect, ReportHealth):
                self._orders.report_health(effect.attempt, effect.why)
                return
            manifest = b"" if effect.package is None else self._blobs.read_manifest(effect.package)
            order = InstallerOrder(effect.document, self._trust.entries(), manifest, effect.failure)
            self._orders.order(order)
        except (AtollError, OSError) as error:
            _log.error("the installer cannot be told: %s", error)

    async def run(self, runner: EffectRunner, feed: Callable[[InstallerReported], None]) -> None:
        """Take orders from now on, and report the journal and each change of it."""
        runner.tell_installer = self.tell
        known = None
        while not why_fixed(Path(sys.prefix)):
            journal = installed_journal()
            if journal != known:
                known = journal
                feed(InstallerReported(journal))
            await asyncio.sleep(LOOK_S)
