"""Audit entries for requests and blobs that labels or policies have blocked.

A client may repeat a forbidden request thousands of times, and the audit chain keeps a limited number of entries. So
equal refusals share an entry: the first is written within seconds, and those that follow once in ``AGAIN_S``.
"""

import re
from collections.abc import Iterator
from typing import Final

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.audit.hash_chain import Decision

AGAIN_S: Final = 120.0
REFUSALS_MAX: Final = 64
"""Most distinct refusals: at most 46,000 entries a day."""
TEXT_CHARS_MAX: Final = 200
"""As the texts of ``Decision``."""

_OTHERS = ("others", "several", "more reasons than are told apart")
_DETAIL = re.compile(r"refused (\d+) of (.*?): (.*)", re.DOTALL)


class RefusedRequests(Struct):
    """Equal requests that were refused."""

    subject: str
    """The model, or the start of a blob's digest."""
    who: str
    """The application or site that asked."""
    why: str
    count: int = 1


class Refusals:
    """Counts refusals until they are written."""

    def __init__(self) -> None:
        self._counts: dict[tuple[str, str, str], int] = {}
        """Refusals not written yet; 0 for those written lately."""
        self._written_at: dict[tuple[str, str, str], float] = {}

    def note(self, subject: str, who: str, why: str) -> None:
        """Count a refusal."""
        key = subject, who, why
        if key not in self._counts and len(self._counts) >= REFUSALS_MAX:
            key = _OTHERS
        self._counts[key] = self._counts.get(key, 0) + 1

    def take(self, now: float) -> Iterator[RefusedRequests]:
        """Yield what is to be written now (monotonic seconds)."""
        for key, count in tuple(self._counts.items()):
            if now - self._written_at.get(key, -AGAIN_S) < AGAIN_S:
                continue
            if count:
                self._counts[key], self._written_at[key] = 0, now
                yield RefusedRequests(*key, count)
            else:
                del self._counts[key], self._written_at[key]


def decision_about(refusal: RefusedRequests, site: SiteId) -> Decision:
    """Return the entry for ``site``, which has refused."""
    who = refusal.who.replace(": ", " ")[:60]
    detail = f"refused {refusal.count} of {who}: {refusal.why}"
    return Decision("other", refusal.subject[:TEXT_CHARS_MAX], site, (), 0, detail[:TEXT_CHARS_MAX])


def refusal_in(decision: Decision) -> RefusedRequests | None:
    """Return the refusal that an entry is about; None for other entries."""
    found = _DETAIL.fullmatch(decision.detail) if decision.kind == "other" else None
    if found is None:
        return None
    return RefusedRequests(decision.subject, found[2], found[3], int(found[1]))
