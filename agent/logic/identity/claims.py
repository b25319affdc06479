"""What an issuer certifies about a site, as part of the site's certificate.

Routing and residency decisions take jurisdiction, region and tier only from here, so a site cannot
change them itself.
"""

from collections.abc import Collection
from typing import Annotated, Literal

from agent.foundation.errors import UsageError
from agent.foundation.frozen_struct import Struct
from agent.foundation.valid_name_patterns import JOB_ID, JURISDICTION, MODEL, NAME
from agent.wire.limits import ALIASES_MAX
from agent.wire.membership_records import Counter, Identifier, Name, Site
from agent.wire.messagepack_codec import AtMost, Range, omitted

Tier = Literal["edge", "regional", "core"]
TIERS: tuple[Tier, ...] = ("edge", "regional", "core")
ROLES_MAX = 8
"""Keeps a certificate below 2 KiB, the bound of a passport's parts."""

REPLACES_MAX = 8
"""Former identities listed in a certificate (34 bytes each); older ones have expired."""
LIFE_S_MAX = 14 * 86_400
"""Bounds how long a group of sites that is cut off trusts a key revoked elsewhere."""


class Claims(Struct):
    """An issuer's statement about one site."""

    cluster: Identifier
    """SHA-256 of the root's public key (SPKI)."""
    name: Name
    region: Name
    tier: Tier
    jurisdiction: Name
    """The site's legal location, for example ``DE``; case-sensitive."""
    roles: Annotated[tuple[Name, ...], AtMost(ROLES_MAX)]
    gossip_key: Identifier
    """Raw X25519 public key for gossip encryption."""
    replaces: Annotated[tuple[Site, ...], AtMost(REPLACES_MAX)] = ()
    """Former identities of the same name that this one replaces; they are refused wherever this
    certificate is known (``agent.logic.identity.replaced_identities``)."""
    life_s: Annotated[int, Range(0, LIFE_S_MAX)] = 0
    """Lifetime of its certificates, seconds; 0: ``LIFE_S_MAX``. Every renewal keeps it."""
    moves: Counter = omitted(0)
    """Number of the last ``SiteMove`` that this site, or one that it replaces, has made."""
    aliases: Annotated[tuple[Name, ...], AtMost(ALIASES_MAX)] = omitted(())
    """Former names that documents used when the site was renamed."""

    @property
    def names(self) -> tuple[str, ...]:
        """The names by which documents select the site."""
        return self.name, *self.aliases

    def is_among(self, sites: Collection[str]) -> bool:
        """Whether a document's list of sites selects this one; an empty list selects all."""
        return not sites or any(name in sites for name in self.names)

    def is_only(self, sites: Collection[str]) -> bool:
        """Whether a document's list of sites names this one and no other."""
        return bool(sites) and all(name in self.names for name in sites)


def is_name(text: str) -> bool:
    """Whether ``text`` is a valid name of a site, region, role or job; a path never is."""
    return NAME.fullmatch(text) is not None


def is_model_name(text: str) -> bool:
    """Whether ``text`` is a valid name of a model or version: like a name, with capitals allowed.

    Releases that allow no capitals ignore documents with such names.
    """
    return MODEL.fullmatch(text) is not None


def is_job_id(text: str) -> bool:
    """Whether ``text`` is a valid job id: a name, a dash and 8 hex digits, up to 80 characters."""
    return JOB_ID.fullmatch(text) is not None


def is_jurisdiction(text: str) -> bool:
    """Whether ``text`` is a valid jurisdiction: like a name, with capitals allowed."""
    return JURISDICTION.fullmatch(text) is not None


def check_place(name: str, region: str, tier: str, jurisdiction: str, roles: tuple[str, ...]) -> Tier:
    """Check what an operator typed, before it is signed; returns the tier.

    Raises:
        UsageError: names the first invalid value and the allowed form.
    """
    for what, text in (("name", name), ("region", region), *(("role", role) for role in roles)):
        if not is_name(text):
            raise UsageError(
                f"the {what} {text[:80]!r} cannot be used",
                why="a name is 1 to 64 of a-z 0-9 . _ - and starts with a letter or digit",
                mend=f"choose another {what}",
            )
    if not is_jurisdiction(jurisdiction):
        raise UsageError(
            f"the jurisdiction {jurisdiction[:80]!r} cannot be used",
            why="it is 1 to 64 of A-Z a-z 0-9 . _ - and starts with a letter or digit",
            mend="use a short label such as DE",
        )
    if len(roles) > ROLES_MAX:
        raise UsageError(f"{len(roles)} roles", why=f"a site has at most {ROLES_MAX}")
    for known in TIERS:
        if tier == known:
            return known
    raise UsageError(f"no tier {tier[:80]!r}", mend=f"choose one of {', '.join(TIERS)}")
