"""Retires the former identities of a site that was reinstalled under the same name.

The issuer lists them in the new site's certificate (``Claims.replaces``). Every site that has seen
this certificate refuses them, unless the new identity is itself revoked: after a token theft,
revoking the thief's site brings the real one back.

The outcome does not depend on the order in which certificates and revocations arrive. A certificate
only retires identities with the same name as its own, unless a move may have changed either name.
"""

from collections.abc import Collection, Iterable, Iterator

from agent.foundation.errors import Refused
from agent.foundation.ids import SiteId, short
from agent.logic.identity.certificates import Identity
from agent.logic.identity.claims import REPLACES_MAX
from agent.wire.limits import MEMBERS_MAX

RETIRED_MAX = MEMBERS_MAX
"""Former identities remembered; beyond that the oldest are dropped."""


class Retirements:
    """Which identities were replaced, and by which, as far as known here."""

    def __init__(self) -> None:
        self._replacements: dict[SiteId, dict[SiteId, Identity]] = {}

    def __iter__(self) -> Iterator[SiteId]:
        """All identities that some certificate replaces."""
        return iter(self._replacements)

    def learn(self, identity: Identity) -> None:
        """Note which identities a verified certificate replaces."""
        for former in identity.claims.replaces:
            if former == identity.site:
                continue
            if former not in self._replacements and len(self._replacements) >= RETIRED_MAX:
                del self._replacements[next(iter(self._replacements))]
            known = self._replacements.setdefault(former, {})
            if identity.site in known or len(known) < REPLACES_MAX:
                known[identity.site] = identity

    def replacement(self, identity: Identity, revoked: Collection[bytes]) -> Identity | None:
        """The identity that replaced ``identity``; None if it is current."""
        for other in self._valid_replacements(identity.site, revoked):
            if other.claims.name == identity.claims.name or other.claims.moves:
                return other
        return None

    def is_replaced(self, site: SiteId, identity: Identity | None, revoked: Collection[bytes]) -> bool:
        """As ``replacement``, but an unknown ``identity`` counts as replaced whatever its name."""
        if identity is not None:
            return self.replacement(identity, revoked) is not None
        return any(True for _ in self._valid_replacements(site, revoked))

    def successor(self, site: SiteId, revoked: Collection[bytes]) -> Identity | None:
        """The present identity of a site that was replaced, once or several times."""
        present = (other for other in self._valid_replacements(site, revoked) if not self.replacement(other, revoked))
        return max(present, key=lambda other: (other.not_before, other.site), default=None)

    def _valid_replacements(self, site: SiteId, revoked: Collection[bytes]) -> Iterator[Identity]:
        known = self._replacements.get(site, {}).values()
        return (other for other in known if not other.is_revoked(revoked))

    def require_current(self, identity: Identity, revoked: Collection[bytes]) -> None:
        """Check that ``identity`` was not replaced.

        Raises:
            Refused: names the identity that replaced it.
        """
        if (other := self.replacement(identity, revoked)) is not None:
            raise Refused(
                f"{identity.claims.name} ({short(identity.site)}) is retired",
                why=f"a new site joined under its name: {short(other.site)},"
                f" on {other.begins_at:%Y-%m-%d %H:%M} UTC or before",
                mend="if this machine is the right one, stop its agent and run atoll recover with a new token;"
                " that keeps its data, and shuts out the other",
            )


def predecessors(name: str, known: Iterable[Identity], joiner: SiteId) -> tuple[SiteId, ...]:
    """The identities that the certificate of ``joiner`` replaces: all known ones of that name.

    Those that they had replaced are included, because some sites may never have seen the identity
    in between. The latest first, at most ``REPLACES_MAX``.
    """
    namesakes = sorted(
        (identity for identity in known if identity.claims.name == name and identity.site != joiner),
        key=lambda identity: (identity.not_before, identity.site),
        reverse=True,
    )
    found = [namesake.site for namesake in namesakes]
    found += [former for namesake in namesakes for former in namesake.claims.replaces if former != joiner]
    return tuple(dict.fromkeys(found))[:REPLACES_MAX]
