"""What every member may know of this site: the answer to the question ``report``.

It has no texts of requests and no log records.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

import psutil

from agent.daemon.api.derived import RECIPIENT
from agent.daemon.api.json_bodies import Json
from agent.drivers.system.clock import monotonic_s
from agent.foundation.secret_redaction import redacted
from agent.logic.training.origin_policy import Recipient

FRESH_S = 1.0
"""Callers in one jurisdiction get the same report within this time, since pages at many sites may ask."""
CPU_SAMPLE_S = 0.2
"""The processors are watched for this long: twenty ticks of each."""
STATUS_KEYS = (
    "site",
    "name",
    "region",
    "tier",
    "jurisdiction",
    "version",
    "state",
    "uptime_s",
    "members",
    "hardware",
    "certificate",
    "clock_ahead_s",
    "temperature_c",
    "power_w",
    "throttling",
    "traffic",
    "boot_epoch",
)
"""Taken from ``AdminStatus.status`` as they are."""


def _cpu_share() -> float | None:
    """Return how busy the machine's processors are, with any work; ``load`` counts only inference. This blocks."""
    try:
        return round(psutil.cpu_percent(CPU_SAMPLE_S) / 100, 2)
    except (OSError, ValueError, LookupError, TypeError):  # unusual kernels and containers truncate the file
        return None


class SiteReport:
    """Collects the report from the parts of the agent."""

    def __init__(self, status: Callable[[], Awaitable[Json]], load: Callable[[], float], disk: Path) -> None:
        """``status``: see ``AdminStatus.status``; ``disk``: a folder on the disk of the site's state."""
        self._status, self._load, self._disk = status, load, disk
        self._latest: dict[Recipient, Json] = {}
        self._made_at = float("-inf")
        self._lock = asyncio.Lock()

    async def answer(self, _: Mapping[str, Any], by: str) -> Json:  # noqa: ARG002 - the core knows who asks
        """Answer the question."""
        async with self._lock:
            now = monotonic_s()
            if now - self._made_at >= FRESH_S:
                self._latest, self._made_at = {}, now
            if (recipient := RECIPIENT.get()) not in self._latest:
                self._latest[recipient] = await self._collect()
            return self._latest[recipient]

    async def _collect(self) -> Json:
        status = await self._status()
        return {
            **{key: status[key] for key in STATUS_KEYS},
            "reasons": [redacted(reason) for reason in status["reasons"] if reason not in status["fleet_problems"]],
            "fleet_problems": [*status["fleet_problems"].values()],
            "load": self._load(),
            "cpu_share": await asyncio.to_thread(_cpu_share),
            "models": [{key: model[key] for key in ("name", "version", "state")} for model in status["models"]],
            **await asyncio.to_thread(self._disk_space),
        }

    def _disk_space(self) -> Json:
        status = os.statvfs(self._disk)
        return {
            "disk": {"free_bytes": status.f_bavail * status.f_frsize, "total_bytes": status.f_blocks * status.f_frsize}
        }
