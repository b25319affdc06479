"""Audit entries for the events that streams send to a public sink, one for each batch.

They are of the kind ``other``, because earlier releases cannot verify a log with a kind that they do not know.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from agent.foundation.errors import Refused
from agent.foundation.ids import SiteId
from agent.logic.audit.hash_chain import Decision
from agent.wire.limits import NAME_CHARS_MAX
from agent.wire.residency_matching import Group, allowing

EVENTS_OF: Final = "events of "
"""Start of an entry's detail; the stream's name follows."""


def batch(
    sink: str, host: str, place: str, stream: str, label: tuple[str, ...], ids: Sequence[int], size: int
) -> Decision:
    """Return the entry for events of one stream. A sink has no key, so a hash stands for the receiver's id."""
    receiver = SiteId(hashlib.sha256(f"sink {sink} at {host}".encode()).digest())
    sent = f"events {ids[0]} to {ids[-1]} ({len(ids)})" if ids else "the status of a source"
    subject = f"{sent} for {host[:128]}"
    name = f"sink {sink}"[:NAME_CHARS_MAX]
    return Decision("other", subject, receiver, label, size, EVENTS_OF + stream, name=name, place=place)


def permitted(decision: Decision, groups: Sequence[Group]) -> Decision:
    """Add the name in the label that allows the sink's jurisdiction.

    Raises:
        Refused: the label does not allow it.
    """
    allowed_by = allowing(decision.place, decision.label, groups)
    if decision.label and not allowed_by:
        raise Refused(
            f"{decision.detail} must stay in {', '.join(decision.label)}, and the sink is in {decision.place}",
            mend="give the sink an address in a jurisdiction that the source's residency allows",
        )
    return replace(decision, allowed_by=allowed_by)
