"""The sites of the cluster as one of them sees them."""

from collections.abc import Sequence

from agent.foundation.json_object import JsonObject


class MemberBrief(JsonObject):
    """What costs nearly nothing to tell of a site."""

    site: str
    name: str
    tier: str
    region: str
    jurisdiction: str
    status: str
    """``alive``, ``draining``, ``suspect``, ``dead`` or ``left``."""
    endpoint: str
    unreachable: str = ""
    """Why no request of this site gets there; in its own row, why others cannot call it."""
    aliases: Sequence[str] = ()
    """Former names that still select it."""
    away: str = ""
    """What the expiry of its certificate means for a site that is off."""


class Connection(JsonObject):
    """How this site reaches a member. Before the first connection, it is the way that is expected to work."""

    connection: str = ""
    """``direct``, ``reversed`` or ``relayed``; empty if there is no way."""
    via: str = ""
    """The relay's name."""
    address: str = ""
    """``host:port`` at which it is called; for a hidden member only a host, if possible the one it connects from."""
    last_heard_at: float | None = None


class MemberDetails(Connection):
    """The rest of a site's row."""

    rtt_ms: float | None
    rtt_is_estimated: bool
    """By coordinates, not measured."""
    estimated_rtt_ms: float | None
    load: float
    serving: list[str]
    """As ``MODEL:VERSION``."""
    incarnation: int
    self_: bool
    relayed: bool = False
    hidden: bool = False
    """It accepts no connections."""
    homes: Sequence[str] = ()
    away: str = ""


class MemberRow(MemberBrief, MemberDetails):
    """One site."""


class RegionSums(JsonObject):
    """The sites of one region."""

    region: str
    sites: int
    states: dict[str, int]
    jurisdictions: list[str]
    """The most common first."""


class Members(JsonObject):
    """``GET /1/members``: the sites that match, this one included; if they are more than ``rows_max``, sums instead."""

    members: Sequence[MemberRow] = ()
    regions: Sequence[RegionSums] = ()
    total: int = 0


class PeerRow(JsonObject):
    """One way to find other sites, with its last outcome. Times are Unix seconds."""

    source: str
    """``mdns``, ``seed``, ``token``, ``peer-book`` or ``member``."""
    target: str
    """``host:port``, or an interface."""
    site: str | None
    name: str | None
    outcome: str
    cause: str = ""
    reason: str
    mend: str
    last_at: float | None
    next_at: float | None
    attempts: int


class Peers(JsonObject):
    """``GET /1/peers``."""

    peers: list[PeerRow]
