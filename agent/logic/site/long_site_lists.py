"""Documents that name more sites than older releases can read, in a cluster that still has such releases.

An older site cannot decode any message that holds such a document, so it is never sent one
(``site/mesh/state_sync.py``), and goes on with the document before. To prevent that, an admin cannot submit one while
an older site is alive.
"""

from collections.abc import Iterable, Sequence

from agent.foundation.errors import Refused
from agent.logic.catalog.catalog import Catalog
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.membership.member import REACHABLE
from agent.logic.membership.swim import Swim
from agent.wire.capability_levels import Capability, supports
from agent.wire.catalog_documents import Body, Document, is_long
from agent.wire.documents.kinds import key_of
from agent.wire.limits import OLDER_DOCUMENT_BYTES_MAX, OLDER_SITES_MAX

NAMES_SHOWN = 5


def require_readable(documents: Iterable[tuple[Document, Body]], swim: Swim, identities: KnownIdentities) -> None:
    """Check that all living sites can read these documents.

    Raises:
        Refused: some cannot.
    """
    for document, body in documents:
        if is_long(document, body) and (older := _older(swim, identities)):
            key = key_of(body)
            raise Refused(
                f"{key.kind} {key.name} names too many sites for the older release at {older}",
                why=f"it reads at most {OLDER_SITES_MAX:,} names and {OLDER_DOCUMENT_BYTES_MAX >> 10} KiB",
                mend="upgrade those sites first; or name fewer sites, or choose them by region or tier",
            )


def unread(catalog: Catalog, swim: Swim, identities: KnownIdentities) -> list[str]:
    """Return a sentence for the operator if older sites have come since a document they cannot read was signed."""
    if not catalog.long or not (older := _older(swim, identities)):
        return []
    what = _abridged([f"{key.kind} {key.name}" for key in catalog.long.values()])
    return [f"{what} names too many sites for the older release at {older}, which ignores it until it is upgraded"]


def _older(swim: Swim, identities: KnownIdentities) -> str:
    return _abridged(
        [
            identity.claims.name
            for site, member in swim.members().items()
            if member.state in REACHABLE
            and not supports(member.record, Capability.LONG_LISTS)
            and (identity := identities.get(site))
        ]
    )


def _abridged(names: Sequence[str]) -> str:
    more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
    return ", ".join(sorted(names)[:NAMES_SHOWN]) + more
