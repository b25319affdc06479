"""The document with which an admin retires an issuer."""

from typing import Final, Literal

from agent.wire.catalog_documents import Body
from agent.wire.membership_records import Name

RETIREMENT: Final = "retirement"
ID_DIGITS: Final = 32
"""Older sites check the name of an unknown document like that of a site, for which a whole id is too long."""


class RetiredIssuer(Body):
    """An issuer that signs no more certificates, while those that it has signed stay valid.

    It is not an entry of the trust log, because older sites could not read a log with a new action.
    """

    kind: Literal["retirement"]
    name: Name
    """The first ``ID_DIGITS`` hex digits of the id of the issuer's key."""
    is_active: bool = True
    """False: the issuer works again."""
