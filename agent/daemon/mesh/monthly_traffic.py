"""Adds up this month's traffic with other sites, also over restarts."""

import asyncio
import contextlib
import re
from collections.abc import Callable
from datetime import datetime
from typing import Self

from agent.daemon.api.json_bodies import Json
from agent.daemon.core.store_queries import read_meta
from agent.drivers.database.store import Store
from agent.drivers.mesh.traffic import NOTHING, TrafficBytes
from agent.drivers.system.clock import wall
from agent.drivers.telemetry.prometheus_format import metric_family
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import AtollError

KEY = "traffic"
"""The ``meta`` row: month, bytes sent and received."""
_AMOUNTS = re.compile(r"\d+ \d+")
KEEP_S = 900.0
"""Time between two writes; as much is lost if the agent is killed."""


class MonthlyTraffic:
    """Traffic since the first of the month, in UTC."""

    def __init__(self, stored: str, read: Callable[[], TrafficBytes], now: Callable[[], datetime] = wall) -> None:
        """``stored``: the ``meta`` row, or empty; ``read``: bytes since the start of the agent."""
        self.read, self._now = read, now
        self._month, self._sum, self._seen = "", NOTHING, NOTHING
        month, _, amounts = stored.partition(" ")
        if _AMOUNTS.fullmatch(amounts):
            self._month, self._sum = month, TrafficBytes(*map(int, amounts.split()))

    @classmethod
    async def open(cls, store: Store, read: Callable[[], TrafficBytes]) -> Self:
        """Go on from what the database has."""
        return cls(str(await read_meta(store, KEY) or ""), read)

    async def keep(self, store: Store) -> None:
        """Write the sums now and then, until cancelled."""
        while True:
            await asyncio.sleep(KEEP_S)
            with contextlib.suppress(AtollError):  # a full disk: the next write has it all
                await store.commit((Put("meta", {"key": KEY, "value": self.packed()}),))

    def packed(self) -> str:
        """The ``meta`` row."""
        self._update()
        return f"{self._month} {self._sum.sent} {self._sum.received}"

    def summary(self) -> Json:
        """For ``atoll status`` and the site's report."""
        self._update()
        sent, received = self._sum
        return {"traffic": {"month": self._month, "sent_bytes": sent, "received_bytes": received}}

    def metrics(self) -> str:
        """The metrics in the Prometheus text format."""
        self._update()
        samples = {'direction="sent"': self._seen.sent, 'direction="received"': self._seen.received}
        text = "Traffic with other sites since the start, with all headers"
        return metric_family("atoll_mesh_bytes_total", "counter", text, samples)

    def _update(self) -> None:
        month, seen = f"{self._now():%Y-%m}", self.read()
        before = self._sum if month == self._month else NOTHING
        self._sum = TrafficBytes(*(old + new - last for old, new, last in zip(before, seen, self._seen, strict=True)))
        self._month, self._seen = month, seen
