"""Chooses the sites whose public addresses a client outside the sites gets.

No site knows where the client is. So a list has this site's neighbours and a sample of the others. The client measures
them and asks the nearest for its list, which brings it closer with each step.

Pure: randomness is passed in.
"""

from collections.abc import Callable
from functools import cache
from operator import attrgetter
from typing import Final

from agent.foundation.frozen_struct import Struct
from agent.foundation.public_urls import host_of_public_url
from agent.foundation.randomness import Rng
from agent.logic.routing.policy_residency_labels import RequestOrigin, applicable_policies, policy_labels
from agent.logic.routing.view import View
from agent.wire.gateway_control_messages import RemoteSite
from agent.wire.residency_matching import is_within

OTHERS_MAX: Final = 15
"""Other sites in one list. A client pays a TLS handshake of some kilobytes to measure each."""
NEIGHBOURS: Final = 5
"""Those of them that are simply the nearest; a moving client reaches one of these next."""


class EntryRules(Struct):
    """What limits the sites to which an application sends its requests."""

    application: str
    model: str
    """Empty: only the policies for all models apply."""
    labels: tuple[tuple[str, ...], ...]
    """Residency labels that hold wherever a request enters."""

    def allows(self, view: View, jurisdiction: str) -> bool:
        """Whether requests may enter there. A client must not escape a policy for this site's requests by moving."""
        labels = list(self.labels)
        for place in (view.jurisdiction, jurisdiction):
            origin = RequestOrigin(place, self.application)
            policies = applicable_policies(view.policies, view.groups, self.model, origin, view.list_bases(self.model))
            labels += (bound.label for bound in policy_labels(policies))
        return all(is_within(jurisdiction, label, view.groups) for label in labels)


def choose_public_sites(view: View, rules: EntryRules, rng: Rng) -> list[RemoteSite]:
    """Return other sites that are in service and that the rules allow, the nearest to this site first."""
    is_allowed: Callable[[str], bool] = cache(lambda jurisdiction: rules.allows(view, jurisdiction))
    sites = [
        site
        for site in view.sites.values()
        if site.public_url
        and site.status == "alive"
        and not (site.is_draining or site.site in view.revoked)
        and is_allowed(site.jurisdiction)
    ]
    sites.sort(key=attrgetter("rtt_ms"))
    return [site for site in _sample(sites, rng) if host_of_public_url(site.public_url)]


def _sample(sites: list[RemoteSite], rng: Rng) -> list[RemoteSite]:
    """Keep the neighbours, and one site of each ring around them. The rings grow, so that all distances occur."""
    if len(sites) <= OTHERS_MAX:
        return sites
    chosen = sites[:NEIGHBOURS]
    start = NEIGHBOURS
    for rings_left in range(OTHERS_MAX - NEIGHBOURS, 0, -1):
        end = max(start + 1, round(start * (len(sites) / start) ** (1 / rings_left)))
        chosen += rng.sample(sites[start:end], 1)
        start = end
    return chosen
