"""Chooses the sites for a deployment's replicas, with the same result at every site.

Of the matching sites, those with the highest scores are chosen (rendezvous hashing, Thaler and Ravishankar
1998; weighted by capacity as in Schindelhauer and Schomaker 2005), edge sites before regional before core, and
metered sites last. When a site leaves, only its own replicas move; a new site takes at most the replicas for which
it ranks first. While the sites' views differ there may be more or fewer replicas than wanted.

Availability affects only which of the allowed sites serve; residency is checked before
(``catalog/deployment_site_matching.py``).
"""

import hashlib
import math
from collections.abc import Iterable
from functools import lru_cache

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId

TIERS = ("edge", "regional", "core")
"""Order of preference, nearest to the users first."""
SCORES_REMEMBERED_MAX = 65_536
"""Cache size: a thousand sites with sixty deployments. A hash takes a microsecond."""


class ReplicaCandidate(Struct):
    """A site that a deployment selects."""

    site: SiteId
    tier: str
    capacity: float
    """Relative capacity; 0: never chosen."""
    is_spared: bool = False
    """It pays for its traffic, and is chosen only if there are too few others."""


def holders(model: str, replicas: int, candidates: Iterable[ReplicaCandidate]) -> list[SiteId]:
    """Return the chosen sites, best first; fewer than ``replicas`` if there are not enough.

    Args:
        model: its name, without version, so that a new version stays at the same sites.
        replicas: wanted number.
        candidates: each site once, in any order.
    """
    ranked = sorted(
        (candidate.is_spared, _tier(candidate.tier), -score(candidate.site, model, candidate.capacity), candidate.site)
        for candidate in candidates
        if candidate.capacity > 0
    )
    return [site for _, _, _, site in ranked[:replicas]]


def _tier(name: str) -> int:
    return TIERS.index(name) if name in TIERS else len(TIERS)


@lru_cache(SCORES_REMEMBERED_MAX)
def score(site: SiteId, model: str, capacity: float) -> float:
    """Return a site's score for a model; the highest wins."""
    digest = hashlib.sha256(b"atoll replica\0" + site + model.encode()).digest()
    point = (int.from_bytes(digest[:8], "big") + 0.5) / 2**64  # in (0, 1)
    return -capacity / math.log(point)
