"""The document with which an admin renames or moves a site."""

from typing import Annotated, Final, Literal

from agent.wire.catalog_documents import Body
from agent.wire.documents.retired_issuer import ID_DIGITS
from agent.wire.limits import ALIASES_MAX
from agent.wire.membership_records import Counter, Name
from agent.wire.messagepack_codec import AtMost, omitted

MOVE: Final = "move"


class SiteMove(Body):
    """What issuers may put into a site's certificate when that site asks for it."""

    kind: Literal["move"]
    name: Name
    """See ``move_name``."""
    number: Counter
    """Rises with each move of the site, and becomes ``Claims.moves``."""
    site_name: Name
    region: Name
    tier: Literal["edge", "regional", "core"]
    jurisdiction: Name
    aliases: Annotated[tuple[Name, ...], AtMost(ALIASES_MAX)] = ()
    is_active: bool = True
    """False cancels the move, unless the site has made it already."""
    is_urgent: bool = omitted(False)
    """The site restarts for it also outside its maintenance windows."""


def move_name(site: bytes) -> str:
    """Return the name of the document that moves this site."""
    return site.hex()[:ID_DIGITS]
