"""The periods of which a site's audit log may lack entries, because a disk or a database was lost."""

import json
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from agent.foundation.database_write_requests import Put

GAPS_KEY: Final = "audit.gaps"
"""The row of ``meta`` that lists them."""


class Gap(NamedTuple):
    """Unix seconds."""

    since_s: float
    """0 if the log may lack everything before ``until_s``."""
    until_s: float


def store_gaps(gaps: Iterable[Gap]) -> Put:
    """Return the row that replaces the stored gaps with these."""
    return Put("meta", {"key": GAPS_KEY, "value": json.dumps(sorted(gaps))})


def read_gaps(stored: str | None) -> list[Gap]:
    """Decode the value of the row; None if there is no row."""
    return [Gap(*gap) for gap in json.loads(stored or "[]")]


def intersect(gaps: Sequence[Gap], others: Sequence[Gap]) -> list[Gap]:
    """Return what two logs lack together."""
    common = (Gap(max(gap.since_s, other.since_s), min(gap.until_s, other.until_s)) for gap in gaps for other in others)
    return sorted({gap for gap in common if gap.since_s < gap.until_s})
