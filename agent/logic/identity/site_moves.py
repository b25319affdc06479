"""Rules for changing the name and place in a site's certificate."""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from agent.foundation.ids import short
from agent.logic.identity.certificates import Identity
from agent.logic.identity.claims import Claims
from agent.wire.documents.site_move import SiteMove, move_name

PLACE = ("name", "region", "tier", "jurisdiction")
"""The claims that an admin chooses in a move."""


def moved(claims: Claims, move: SiteMove) -> Claims:
    """Return the claims after the move."""
    return replace(
        claims,
        name=move.site_name,
        region=move.region,
        tier=move.tier,
        jurisdiction=move.jurisdiction,
        moves=move.number,
        aliases=move.aliases,
    )


def is_pending(move: SiteMove, claims: Claims) -> bool:
    """Whether a site with these claims has yet to make the move. Two admins may have used the same number."""
    return move.is_active and move.number >= claims.moves and moved(claims, move) != claims


def newest_claims(shown: Claims, known: Identity | None) -> Claims:
    """Return the claims to renew, so that a certificate from before a move cannot undo that move."""
    return known.claims if known is not None and known.claims.moves > shown.moves else shown


def with_former_names(claims: Claims, sites: Sequence[Identity], moves: Iterable[SiteMove]) -> Claims:
    """Give a new machine the former names of the site whose name it takes, so that the same documents select it.

    ``sites`` lacks revoked sites, of which only the last order is left.
    """
    found = [
        (identity.claims.moves, identity.claims.aliases) for identity in sites if identity.claims.name == claims.name
    ]
    if not found:
        keys, taken = (
            {move_name(identity.site) for identity in sites},
            {name for identity in sites for name in identity.claims.names},
        )
        found = [
            (move.number, tuple(name for name in move.aliases if name not in taken and name != claims.name))
            for move in moves
            if move.site_name == claims.name and move.name not in keys
        ]
    number, aliases = max(found, default=(0, ()))
    return replace(claims, moves=number, aliases=aliases)


def common_sites(these: Sequence[str], those: Sequence[str], moves: Iterable[SiteMove]) -> tuple[str, ...]:
    """Return the names in ``those`` whose sites ``these`` names too, also by a former or a newer name."""
    given = set(these)
    names = ({move.site_name, *move.aliases} for move in moves)
    return tuple(sorted(given.union(*(site_names for site_names in names if site_names & given)).intersection(those)))


def name_clash(move: SiteMove, sites: Iterable[Identity], moves: Iterable[SiteMove]) -> str:
    """Return why the site cannot have the name that ``move`` gives it; empty if it can."""
    name, by_site = move.site_name, {site_move.name: site_move for site_move in moves}
    for other in sites:
        if (key := move_name(other.site)) == move.name:
            continue
        if name == other.claims.name:
            return f"another site ({short(other.site)}) is called {name}"
        if name in other.claims.aliases:
            return alias_in_use(name, other.claims)
        if (its := by_site.get(key)) is not None and its.site_name == name and is_pending(its, other.claims):
            return f"{other.claims.name} is being renamed to {name}"
    return ""


def alias_in_use(name: str, owner: Claims) -> str:
    """Say why a former name is not free, and how to free it."""
    return (
        f"resources select {owner.name} by its former name {name}; to free that name, write {owner.name} in them, and"
        f" run `atoll site move {owner.name}`"
    )
