"""The entry that a site tries to write after its disk has refused one, until it succeeds."""

from agent.foundation.ids import SiteId
from agent.logic.audit.hash_chain import Decision

_SUBJECT = "audit log"


def probe_decision(site: SiteId) -> Decision:
    """Return the entry of ``site``."""
    return Decision("other", _SUBJECT, site, (), 0, "writable again after a fault")


def is_probe(decision: Decision) -> bool:
    """Whether it is such an entry, with which nothing has left the site."""
    return decision.kind == "other" and decision.subject == _SUBJECT
