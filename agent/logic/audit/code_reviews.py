"""Audit entries that name the reviewers by whose signatures code may run at this site."""

import re
from typing import NamedTuple

from agent.foundation.ids import SiteId
from agent.logic.audit.hash_chain import AuditEntry, Decision
from agent.wire.answers.audit import ReviewRow

_DETAIL = re.compile(r"code (no longer )?approved by reviewer (\S+) with key ([0-9a-f]{64})")


class Signature(NamedTuple):
    """One of the signatures that approve code here; digest and public key in hex."""

    digest: str
    reviewer: str
    key: str


def decision_about(one: Signature, site: SiteId, *, is_approved: bool) -> Decision:
    """Return the entry of ``site`` for a signature that begins or ceases to count."""
    state = "approved" if is_approved else "no longer approved"
    detail = f"code {state} by reviewer {one.reviewer} with key {one.key}"
    return Decision("other", one.digest, site, (), 0, detail)


def review_in(entry: AuditEntry) -> ReviewRow | None:
    """Describe such an entry; None for other entries."""
    one = entry.decision
    found = _DETAIL.fullmatch(one.detail) if one.kind == "other" else None
    if found is None:
        return None
    return ReviewRow(at=entry.at_ms / 1000, digest=one.subject, approved=not found[1], reviewer=found[2], key=found[3])
