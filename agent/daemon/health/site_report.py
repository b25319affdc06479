"""What every member may know of this site: the answer to the question ``report``.

It has no texts of requests and no log records.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

import psutil

from agent.daemon.api.data_provenance import RECIPIENT
from agent.drivers.system.clock import monotonic_s
from agent.foundation.secret_redaction import redacted
from agent.logic.training.origin_policy import Recipient
from agent.wire.answers.status import DiskSpace, Report, ReportedModel, Status

FRESH_S = 1.0
"""Callers in one jurisdiction get the same report within this time, since pages at many sites may ask."""
CPU_SAMPLE_S = 0.2
"""The processors are watched for this long: twenty ticks of each."""


def _cpu_share() -> float | None:
    """Return how busy the machine's processors are, with any work; ``load`` counts only inference. This blocks."""
    try:
        return round(psutil.cpu_percent(CPU_SAMPLE_S) / 100, 2)
    except (OSError, ValueError, LookupError, TypeError):  # unusual kernels and containers truncate the file
        return None


class SiteReport:
    """Collects the report from the parts of the agent."""

    def __init__(self, status: Callable[[], Awaitable[Status]], load: Callable[[], float], disk: Path) -> None:
        """``status``: see ``AdminStatus.status``; ``disk``: a folder on the disk of the site's state."""
        self._status, self._load, self._disk = status, load, disk
        self._latest: dict[Recipient, Report] = {}
        self._made_at = float("-inf")
        self._lock = asyncio.Lock()

    async def answer(self, _: Mapping[str, Any], by: str) -> Report:  # noqa: ARG002 - the core knows who asks
        """Answer the question."""
        async with self._lock:
            now = monotonic_s()
            if now - self._made_at >= FRESH_S:
                self._latest, self._made_at = {}, now
            if (recipient := RECIPIENT.get()) not in self._latest:
                self._latest[recipient] = await self._collect()
            return self._latest[recipient]

    async def _collect(self) -> Report:
        status = await self._status()
        return Report(
            site=status.site,
            name=status.name,
            region=status.region,
            tier=status.tier,
            jurisdiction=status.jurisdiction,
            version=status.version,
            state=status.state,
            uptime_s=status.uptime_s,
            members=status.members,
            hardware=status.hardware,
            certificate=status.certificate,
            clock_ahead_s=status.clock_ahead_s,
            temperature_c=status.temperature_c,
            power_w=status.power_w,
            throttling=status.throttling,
            traffic=status.traffic,
            boot_epoch=status.boot_epoch,
            reasons=[redacted(reason) for reason in status.reasons if reason not in status.fleet_problems],
            fleet_problems=[*status.fleet_problems.values()],
            load=self._load(),
            cpu_share=await asyncio.to_thread(_cpu_share),
            models=[
                ReportedModel(name=model.name, version=model.version, state=model.state) for model in status.models
            ],
            disk=await asyncio.to_thread(self._disk_space),
        )

    def _disk_space(self) -> DiskSpace:
        status = os.statvfs(self._disk)
        return DiskSpace(free_bytes=status.f_bavail * status.f_frsize, total_bytes=status.f_blocks * status.f_frsize)
