"""Adds up this month's traffic with other sites, also over restarts."""

import contextlib
import re
from collections.abc import Callable
from datetime import datetime
from typing import Self

from agent.daemon.core.findings import Finding, Severity
from agent.daemon.core.store_queries import read_meta
from agent.drivers.database.store import Store
from agent.drivers.mesh.traffic import NOTHING, TrafficBytes
from agent.drivers.system.clock import monotonic_s, wall
from agent.drivers.system.ticks import sleep_until_tick
from agent.drivers.telemetry.prometheus_format import metric_family
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import AtollError
from agent.wire.answers.status import Traffic

KEY = "traffic"
"""The ``meta`` row: month, bytes sent and received."""
_AMOUNTS = re.compile(r"\d+ \d+")
KEEP_S = 900.0
"""Longest time between two writes."""
CHECK_S, UNSAVED_BYTES_MAX = 10.0, 1_000_000
METERED_CHECK_S, METERED_UNSAVED_BYTES_MAX = 1.0, 20_000
"""How often the sum is read, and how much it must have grown to be written earlier. A kill loses no more."""
WARNING_SHARE = 0.8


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
        traffic = cls(str(await read_meta(store, KEY) or ""), read)
        traffic._update()  # the stored sum may be last month's
        return traffic

    async def keep(self, store: Store, *, is_metered: bool = False) -> None:
        """Write the sums whenever they have grown enough, until cancelled."""
        unsaved_max = METERED_UNSAVED_BYTES_MAX if is_metered else UNSAVED_BYTES_MAX
        saved_bytes, saved_at = 0, monotonic_s()
        while True:
            await sleep_until_tick(METERED_CHECK_S if is_metered else CHECK_S)
            self._update()
            if sum(self._seen) - saved_bytes >= unsaved_max or monotonic_s() - saved_at >= KEEP_S:
                saved_bytes, saved_at = sum(self._seen), monotonic_s()
                await self.save(store)

    async def save(self, store: Store) -> None:
        """Write the sums."""
        with contextlib.suppress(AtollError):  # a full disk: the next write has it all
            await store.commit((Put("meta", {"key": KEY, "value": self.packed()}),))

    def allowance_check(self, allowance_mb: int) -> list[Finding]:
        """Compare the sum with the site's allowance, if it has one."""
        if not allowance_mb:
            return []
        used_mb = sum(self._sum) / 1e6
        share = used_mb / allowance_mb
        severity: Severity = "problem" if share >= 1 else "advice" if share >= WARNING_SHARE else "ok"
        evidence = f"this site has used {used_mb:,.1f} MB of its monthly traffic allowance of {allowance_mb:,} MB"
        remedy = "put off new models and training here, or raise [membership] monthly_allowance_mb"
        key = "traffic allowance used up" if share >= 1 else "traffic allowance"  # each limit has its own alert
        return [Finding("traffic-allowance", severity, evidence, remedy, alert_key=key)]

    def packed(self) -> str:
        """The ``meta`` row."""
        self._update()
        return f"{self._month} {self._sum.sent} {self._sum.received}"

    def summary(self) -> Traffic:
        """For ``atoll status`` and the site's report."""
        self._update()
        sent, received = self._sum
        return Traffic(month=self._month, sent_bytes=sent, received_bytes=received)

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
