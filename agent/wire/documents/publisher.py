"""The documents that let a team's or a pipeline's key publish some models (``identity/publishers.py``)."""

from typing import Annotated, Final, Literal

from agent.wire.catalog_documents import Body, Pattern, SiteNames
from agent.wire.limits import PATTERNS_MAX
from agent.wire.membership_records import Name
from agent.wire.messagepack_codec import AtMost, Length, Range

PUBLISHER: Final = "publisher"
KEY_CLAIM: Final = "claim"
PublicKey = Annotated[bytes, Length(32)]
"""Raw Ed25519."""
UnixTime = Annotated[int, Range(0, 2**37)]
"""In seconds."""


class Publisher(Body):
    """What one key may publish, and where. A new kind of limit needs a new kind, or older sites would ignore it."""

    kind: Literal["publisher"]
    name: Name
    """The id of ``key`` in hex, so that the document of a removed key is never replaced by that of another."""
    key: PublicKey
    owner: Name
    """The name of the team, person or pipeline."""
    models: Annotated[tuple[Pattern, ...], AtMost(PATTERNS_MAX)]
    """The names of its models."""
    sites: SiteNames = ()
    """As in a deployment, a site must match each of these three lists that is not empty."""
    regions: Annotated[tuple[Name, ...], AtMost(PATTERNS_MAX)] = ()
    tiers: Annotated[tuple[Literal["edge", "regional", "core"], ...], AtMost(3)] = ()
    uses: Annotated[tuple[Pattern, ...], AtMost(PATTERNS_MAX)] = ()
    """Models of others that its own may call, fall back to, or share files with."""
    upstreams: Annotated[tuple[Pattern, ...], AtMost(PATTERNS_MAX)] = ()
    """The sites' model servers whose models it may publish."""
    may_submit_jobs: bool = False
    expires_at_s: UnixTime = 0
    """0: never."""
    claim_by_s: UnixTime = 0
    """If set, ``key`` is that of an invitation, which may only sign one ``KeyClaim`` before this time."""
    is_active: bool = True
    """False revokes it; documents are never deleted."""


class KeyClaim(Body):
    """Names the key of whoever has accepted an invitation. It is signed with the invitation's key."""

    kind: Literal["claim"]
    name: Name
    """That of the ``Publisher``."""
    key: PublicKey
