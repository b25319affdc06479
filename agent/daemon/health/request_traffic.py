"""The requests of the last minute for ``atoll status``, summed from the gateway's reports."""

from collections import deque
from typing import Final

from agent.daemon.api.data_provenance import Origins, derived
from agent.drivers.system.clock import monotonic_s
from agent.logic.training.origin_policy import WITHHELD
from agent.wire.answers.status import ModelTraffic, RequestFigures, RequestsStatus, SiteRequests
from agent.wire.gateway_control_messages import ENDED_MODELS_MAX, RequestsEnded
from agent.wire.history_points import NO_REQUESTS, WHOLE_SITE, Requests

WINDOW_MS: Final = 55_000
"""Reports are summed until they cover this much, which six regular ones do."""
REPORTS_MAX: Final = 64
"""The gateway also reports early, at each new residency label. With more such reports, the window is shorter."""
SILENT_S_MAX: Final = 35.0
"""Even an idle gateway reports every 10 s. After three missed reports, the figures say nothing about the present."""
MODELS_TOLD_MAX: Final = 100
"""About 12 KB; ``/metrics`` has all models."""


class RequestTraffic:
    """Keeps the latest reports, and sums them only when somebody asks."""

    def __init__(self, origins: Origins) -> None:
        """``origins``: of the data that the site's requests may carry."""
        self._origins = origins
        self._reports: deque[RequestsEnded] = deque(maxlen=REPORTS_MAX)
        self._reported_at = 0.0
        self._sums: SiteRequests | None = None

    def note(self, report: RequestsEnded) -> None:
        """Add a report of the gateway, and forget those that are no longer needed."""
        now, reports = monotonic_s(), self._reports
        if now - self._reported_at > SILENT_S_MAX:
            reports.clear()
        reports.append(report)
        while sum(kept.took_ms for kept in reports) - reports[0].took_ms >= WINDOW_MS:
            reports.popleft()
        self._reported_at, self._sums = now, None

    async def status(self) -> RequestsStatus:
        """Return the figures, for recipients who may know the site's load."""
        withheld = SiteRequests(not_measured=WITHHELD)
        return RequestsStatus(requests=derived(self._measure(), self._origins(), withheld, "load"))

    def _measure(self) -> SiteRequests:
        age_s = monotonic_s() - self._reported_at
        if not any(report.took_ms for report in self._reports):
            return SiteRequests(not_measured="the gateway has not reported yet; it does so every 10 s")
        if age_s > SILENT_S_MAX:
            return SiteRequests(not_measured=f"the gateway has not reported for {age_s:.0f} s")
        self._sums = self._sums or self._sum()
        return SiteRequests.merge(self._sums, {"age_s": round(age_s, 1)})

    def _sum(self) -> SiteRequests:
        window_s = sum(report.took_ms for report in self._reports) / 1000
        sums: dict[str, Requests] = {}
        for report in self._reports:
            for name, own, received in report.models:
                sums[name] = sums.get(name, NO_REQUESTS).plus(own).plus(received)
        total = sums.pop(WHOLE_SITE, NO_REQUESTS)
        names = sorted(sums, key=lambda name: (not sums[name].failed, -sums[name].count, name))
        has_full_report = any(len(report.models) >= ENDED_MODELS_MAX - 1 for report in self._reports)
        return SiteRequests(
            not_measured="",
            window_s=window_s,
            total=_figures(total, window_s),
            models=[
                ModelTraffic.merge({"name": name}, _figures(sums[name], window_s)) for name in names[:MODELS_TOLD_MAX]
            ],
            has_all_models=len(names) <= MODELS_TOLD_MAX and not has_full_report,
        )


def _figures(requests: Requests, window_s: float) -> RequestFigures:
    p50_ms, p99_ms = (requests.percentile_ms(percent) for percent in (50, 99))
    return RequestFigures(
        count=requests.count,
        per_second=round(requests.count / window_s, 3),
        failed=requests.failed,
        rejected=requests.rejected,
        p50_ms=p50_ms and round(p50_ms, 3),
        p99_ms=p99_ms and round(p99_ms, 3),
    )
