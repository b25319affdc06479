"""Puts downloads into words. What a site has not told is left out, or called unknown."""

import math
from collections import Counter
from collections.abc import Sequence

from agent.cli.shared.output import clean, size, span
from agent.wire.answers.site_download import Download

SAVING_SHOWN_MIN = 0.05
"""A smaller share may be no more than the chunks that were under way when it was counted."""
REASONS_SHOWN_MAX = 4


def describe_download(row: Download) -> str:
    """Return the figures, and what holds the download up."""
    return ", ".join(filter(None, (describe_figures(row), explain_download(row))))


def describe_figures(row: Download) -> str:
    """Return bytes, rate, time left and saving. The size of a job's model may be unknown."""
    parts = [describe_amount(row.bytes, row.total_bytes)]
    if row.bytes_per_s:
        parts.append(f"{size(row.bytes_per_s)}/s")
    elif row.received_bytes is None and not row.waits_for_hours:
        parts.append("rate unknown (older release)")
    if row.left_s is not None:
        parts.append(f"{span(row.left_s)} left")
    if (saved := row.saved_bytes) and saved >= SAVING_SHOWN_MIN * row.bytes:
        parts.append(f"{size(saved)} saved")
    return ", ".join(parts)


def describe_amount(done: int, total: int) -> str:
    """Return ``1.0 GiB of 4.0 GiB (25 %)``; a ``total`` of 0 is unknown."""
    return f"{size(done)} of {size(total)} ({100 * done // total} %)" if total else size(done)


def explain_download(row: Download) -> str:
    """Return what holds a download up; empty if nothing is known to."""
    if row.waits_for_hours:
        return f"paused until its hours {clean(row.waits_for_hours)}"
    return clean(row.why) if row.why else ""


def rank_slowest_first(row: Download) -> tuple[float, float]:
    """Return a sort key: those without an end in sight, then by time left."""
    return -(math.inf if row.left_s is None else row.left_s), row.bytes


def summarize_downloads(rows: Sequence[Download]) -> str:
    """Return one line for any number of downloads."""
    total = sum(row.total_bytes for row in rows) if all(row.total_bytes for row in rows) else 0
    parts = [describe_amount(sum(row.bytes for row in rows), total)]
    if rate := sum(row.bytes_per_s or 0 for row in rows):
        parts.append(f"{size(rate)}/s")
    if times := [row.left_s for row in rows if row.left_s is not None]:
        parts.append(f"{'at least ' * (len(times) < len(rows))}{span(max(times))} left")
    reasons = Counter(row.waits_for or "hours" for row in rows if row.waits_for or row.waits_for_hours)
    counts = ", ".join(f"{clean(reason)} ({count})" for reason, count in reasons.most_common(REASONS_SHOWN_MAX))
    return f"{len(rows)} downloads: {', '.join(parts)}" + (f"; held up by: {counts}" if counts else "")
