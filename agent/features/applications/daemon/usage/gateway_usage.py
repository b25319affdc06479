"""Exchanges the messages about usage with the gateway: its counts, and the reports for its applications."""

import asyncio
from collections.abc import Callable, Iterator
from typing import Final

from agent.config.data_origins import dataset_origin
from agent.daemon.api.data_provenance import answering, encode
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.findings import Audience, Finding
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.features.applications.daemon.usage.fleet_report import FleetUsage
from agent.features.applications.daemon.usage.site_usage import SiteUsage
from agent.features.applications.logic.usage.latency_targets import RecentVerdicts
from agent.features.applications.logic.usage.query import read_query
from agent.features.applications.logic.usage.sums import get_verdicts
from agent.foundation.errors import AtollError, Busy
from agent.logic.serving.error_responses import OK, TooLarge, error_body, status_of
from agent.logic.training.origin_policy import VIEWER
from agent.wire.origin import Origin
from agent.wire.usage_records import (
    LEDGER_S,
    REPORT_BYTES_MAX,
    REPORT_S_MAX,
    Labels,
    Ledger,
    UsageCounted,
    UsageCountsRequest,
    UsageReportAsked,
    UsageReportMade,
)

COLLECT_S_MAX: Final = 2.0
"""A report does not wait longer for the gateway's last second."""
LATELY_S: Final = 300.0
"""A drained site prefers other sites, so this reaches back to before the drain."""
REPORTS_AT_ONCE: Final = 2
"""For applications. Each asks all sites, and may take much memory."""


class GatewayUsage:
    """The control process's end."""

    def __init__(
        self,
        core: Core,
        usage: SiteUsage,
        fleet: FleetUsage,
        post: Callable[[UsageCountsRequest | UsageReportMade], bool],
    ) -> None:
        self._core = core
        self._usage = usage
        self._fleet = fleet
        self._post = post
        self._verdicts = RecentVerdicts()
        self._origins: dict[str, set[Origin]] = {}
        """Of the judged requests, by application."""
        self._served_at: dict[str, float] = {}
        """When each application has last used this site's own models."""
        self._call = 0
        self._collected: dict[int, asyncio.Future[UsageCounted]] = {}
        self._reports = asyncio.Semaphore(REPORTS_AT_ONCE)

    def receive(self, message: UsageCounted | UsageReportAsked) -> None:
        """Handle a message of the gateway."""
        if isinstance(message, UsageReportAsked):
            self._core.driver.spawn(self._answer(message))
            return
        for labels, key, figures in message.rows:
            start, application, model, requested, served_by, _ = key
            ledger = self._choose_ledger(start, {model, requested} - {""}, labels)
            self._usage.note(ledger, key, figures)
            if served_by == ledger.site_name:
                self._served_at[application] = monotonic_s()
            self._verdicts.note(application, get_verdicts(figures), monotonic_s())
            self._origins.setdefault(application, set()).update(ledger.origins)
        if (collected := self._collected.pop(message.call, None)) is not None:
            collected.set_result(message)

    def _choose_ledger(self, start: int, models: set[str], labels: Labels | None) -> Ledger:
        """The requests for a model also tell about each data set that collects them."""
        settings = self._core.settings
        site = self._core.site
        collecting = [name for name, dataset in settings.datasets.items() if dataset.collect in models]
        origins = [dataset_origin(settings, name) for name in collecting]
        residencies = {*(labels or ()), *(origin.residency for origin in origins if origin.residency)}
        return Ledger(
            id=b"",
            site=site.me,
            site_name=site.identity.claims.name,
            start=start // LEDGER_S * LEDGER_S,
            labels=tuple(sorted(residencies)),
            has_floor=labels is None or any(origin.has_floor for origin in origins),
            jurisdiction=site.identity.claims.jurisdiction,
        )

    async def collect(self, *, closes: bool = False) -> UsageCounted | None:
        """Return the gateway's answer when it has handed over every request that has ended; None if it is late."""
        self._call += 1
        call = self._call
        collected = self._collected[call] = asyncio.get_running_loop().create_future()
        try:
            if self._post(UsageCountsRequest(call, closes)):
                await asyncio.wait([collected], timeout=COLLECT_S_MAX)
        finally:
            self._collected.pop(call, None)
        return collected.result() if collected.done() else None

    def has_other_callers(self) -> bool:
        """Whether callers without an entry in the catalog have lately used this site's own models."""
        entries = self._fleet.list_entries()
        return any(name not in entries and monotonic_s() - at < LATELY_S for name, at in self._served_at.items())

    async def _answer(self, asked: UsageReportAsked) -> None:
        try:
            self._post(UsageReportMade(asked.call, OK, await self._make_report(asked)))
        except AtollError as error:
            self._post(UsageReportMade(asked.call, status_of(error), error_body(str(error))))

    async def _make_report(self, asked: UsageReportAsked) -> bytes:
        try:
            async with asyncio.timeout(REPORT_S_MAX), self._reports:
                with answering(VIEWER):
                    body = encode(await self._fleet.report(read_query(dict(asked.query), wall_s())))
        except TimeoutError:
            raise Busy("the report takes too long", mend="ask for fewer days, or try again later") from None
        if len(body) > REPORT_BYTES_MAX:
            raise TooLarge("the report has too many rows", mend="ask for fewer days or groups")
        return body

    def check_targets(self) -> Iterator[Finding]:
        """Yield a finding for each application whose requests at this site miss its latency target."""
        if not self._verdicts:
            return
        for entry, met, missed in self._verdicts.find_shortfalls(self._fleet.list_entries(), monotonic_s()):
            yield Finding(
                "latency-target",
                "problem",
                f"application {entry.name} misses its latency target: {met:,} of its last {met + missed:,} requests"
                f" here have met it, and {100 * entry.target_share:g} % should",
                f"atoll usage --application {entry.name} --since today --by model,served_by shows where;"
                " raise its share, or serve the model at more or nearer sites",
                readers=~Audience.STATUS,
                alert_key=f"latency target {entry.name}",
                origins=tuple(sorted(self._origins[entry.name])),
            )
