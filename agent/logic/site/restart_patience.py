"""Decides how long requests wait at a site whose engine has ended, before they are left to other sites."""

from collections.abc import Iterable
from typing import Final

from agent.logic.site.site import Site

ABROAD_S: Final = 5.0
"""If only sites in other jurisdictions serve the model, a request may not be allowed to go there. A small engine is
back by then."""
ALONE_S: Final = 600.0
"""If no other site serves it, a late answer is better than none. A large engine is back by then."""


def find_patience(site: Site, keys: Iterable[bytes]) -> dict[bytes, float]:
    """Return the seconds for each of these model versions; 0 if a site in this jurisdiction can take over."""
    patience = dict.fromkeys(keys, ALONE_S)
    for member in site.swim.members().values():
        identity = site.identities.get(member.site)
        if identity is None or member.state != "alive" or member.record.status != "alive":
            continue
        wait_s = 0.0 if identity.claims.jurisdiction == site.identity.claims.jurisdiction else ABROAD_S
        for key in patience.keys() & member.ready:
            patience[key] = min(patience[key], wait_s)
    return patience
