"""The lines of ``atoll status`` about models and their requests."""

from agent.cli.shared.download_text import describe_download, describe_figures
from agent.cli.shared.output import clean
from agent.wire.answers.models import LocalModel
from agent.wire.answers.status import RequestFigures, SiteRequests, Status

SECOND_MS = 1000
TWO_DIGITS = 10


def describe_requests(requests: SiteRequests | None) -> str:
    """Return the figures of the whole site, with the time that they cover."""
    if requests is None:
        return "not measured: this agent is too old to tell them"
    if requests.total is None:
        return f"not measured: {clean(requests.not_measured)}"
    when = f"at this site in {requests.window_s:.0f} s, until {requests.age_s:.0f} s ago"
    return f"{requests.total.count} {when}: {_figures(requests.total)}" if requests.total.count else f"none {when}"


def describe_models(answer: Status) -> list[str]:
    """Return a row for each version here, and for each other model that was asked for.

    Those that are not ready come first, then those with failed requests, then the busiest.
    """
    requests = answer.requests or SiteRequests(not_measured="")
    unshown: dict[str, RequestFigures] = {row.name: row for row in requests.models}
    ranks = {name: rank for rank, name in enumerate(unshown)}
    versions: dict[str, list[LocalModel]] = {}
    for row in answer.models:
        versions.setdefault(row.name, []).append(row)

    def order(name: str) -> tuple[bool, int]:
        return all(row.state == "ready" for row in versions.get(name, ())), ranks.get(name, len(ranks))

    rows = []
    for name in sorted({**versions, **unshown}, key=order):
        here = sorted(versions.get(name, ()), key=lambda row: row.state == "ready")
        first, *others = [*map(_version, here)] or [f"{clean(name)} not served here"]
        if (figures := unshown.get(name)) is not None:
            first += f"  {'all versions: ' if others else ''}{_figures(figures)}"
        elif requests.has_all_models and not (here and here[0].download):
            first += "  no requests"
        rows += [first, *others]
    return rows or ["none is served here; atoll model list shows those of the cluster"]


def _version(row: LocalModel) -> str:
    device = f" on {clean(row.device)}" if row.device else ""
    reason = row.reason
    if download := row.download:
        # Only a pause and a damaged file have a reason that says more than the download does.
        has_own_reason = download.waits_for_hours or row.state != "fetching" or "damaged" in reason
        reason = f"{describe_figures(download)}, {reason}" if has_own_reason else describe_download(download)
    remarks = "".join(f"  {clean(text)}" for text in (row.fallback, reason) if text)
    return f"{clean(row.name)}:{clean(row.version)} {clean(row.state)}{device}{remarks}"


def _figures(figures: RequestFigures) -> str:
    parts = [f"{_number(figures.per_second)}/s"]
    if figures.p50_ms is not None and figures.p99_ms is not None:
        parts += [f"p50 {_duration(figures.p50_ms)}", f"p99 {_duration(figures.p99_ms)}"]
    parts.append(f"{figures.failed} failed")
    if figures.rejected:
        parts.append(f"{figures.rejected} rejected")
    return ", ".join(parts)


def _duration(milliseconds: float) -> str:
    return f"{_number(milliseconds)} ms" if milliseconds < SECOND_MS else f"{_number(milliseconds / SECOND_MS)} s"


def _number(value: float) -> str:
    """Write at least two significant digits, so that a rare request is not rounded to zero."""
    return f"{value:.0f}" if value >= TWO_DIGITS else f"{value:.2g}"
