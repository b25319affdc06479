"""Names of sites, for the operator."""

from agent.foundation.ids import SiteId, short
from agent.logic.site.site import Site

NAMED_MAX = 5
"""Sites that one message names; it only counts the rest."""


def name_of(site: Site, other: SiteId) -> str:
    """Return the name of ``other`` as ``site`` knows it, also if it is revoked; else the beginning of its id."""
    identity = site.identity if other == site.me else site.identities.known(other)
    return short(other) if identity is None else identity.claims.name


def living_names(site: Site) -> list[str]:
    """Return the names of the other sites that are alive."""
    return [
        identity.claims.name
        for member in site.swim.members().values()
        if member.state == "alive" and (identity := site.identities.get(member.site)) is not None
    ]


def name_some(site: Site, members: list[SiteId]) -> str:
    """Name the first few members for a warning, and count the others."""
    names = sorted(name_of(site, member) for member in members)
    more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    return ", ".join(names[:NAMED_MAX]) + more
