"""Compares residency labels. Only the site knows the groups of jurisdictions, so it is asked where they may matter."""

from collections.abc import Sequence

from agent.cli.shared.client import AdminClient
from agent.foundation.errors import Refused
from agent.wire.answers.publishing import PresentDeployment
from agent.wire.residency_matching import stays_within


def find_common(client: AdminClient, label: Sequence[str], other: Sequence[str]) -> tuple[str, ...]:
    """Return the places that both labels allow, neither of which is empty; nothing if there are none."""
    if stays_within(label, other, ()):
        return tuple(label)
    try:
        answer = client.get("/1/publishing", label=" ".join(label), within=" ".join(other))
    except Refused:  # this login may not publish
        return tuple(name for name in label if name in other)
    return tuple(PresentDeployment.read(answer).common_residency)


def is_part_of(client: AdminClient, label: Sequence[str], other: Sequence[str]) -> bool:
    """Whether ``other`` allows every place that ``label`` does; either allows any place if it is empty."""
    return not other or (bool(label) and {*label} <= {*find_common(client, label, other)})
