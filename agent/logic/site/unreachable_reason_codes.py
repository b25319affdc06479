"""Why a site could not be reached, and what the operator can do about it.

The reasons are a fixed set on which ``atoll peers --why``, metrics and scripts rely; the error text
of the library or kernel is stored beside them.
"""

from enum import StrEnum


class UnreachableReason(StrEnum):
    """Result of the last attempt to reach a site."""

    WAITING = "not tried yet"
    ANSWERED = "answered"
    MET = "a living member"
    MYSELF = "this site itself"
    REFUSED = "port refused"
    TIMED_OUT = "no answer"
    NO_ROUTE = "no route"
    NOT_ALLOWED = "not allowed to send"
    UNKNOWN_NAME = "name not known"
    NOT_ATOLL = "not Atoll"
    WRONG_CLUSTER = "another cluster"
    EXPIRED = "certificate expired"
    NOT_YET_VALID = "certificate not valid yet"
    REVOKED = "revoked"
    OTHER_SITE = "another site answers"
    WE_WRONG_CLUSTER = "it does not know our cluster"
    WE_EXPIRED = "it holds our certificate to be expired"
    WE_NOT_YET_VALID = "it holds our certificate not to be valid yet"
    WE_REVOKED = "it holds us to be revoked"
    TURNED_AWAY = "turned away"
    BROKEN_OFF = "broken off"
    UDP_BLOCKED = "UDP blocked"
    TLS_BLOCKED = "TLS blocked"
    OTHER = "failed"


REACHED = frozenset({UnreachableReason.ANSWERED, UnreachableReason.MET, UnreachableReason.MYSELF})
"""The site was reached."""

NO_ANSWER = frozenset(
    {
        UnreachableReason.REFUSED,
        UnreachableReason.TIMED_OUT,
        UnreachableReason.NO_ROUTE,
        UnreachableReason.NOT_ALLOWED,
        UnreachableReason.UNKNOWN_NAME,
        UnreachableReason.BROKEN_OFF,
        UnreachableReason.OTHER,
    }
)
"""Nobody answered; all other failures are answers that refuse the call."""

_REMEDIES = {
    UnreachableReason.REFUSED: "the host is there and nothing listens at TCP port {port}: start its agent, or"
    " correct the port",
    UnreachableReason.TIMED_OUT: "is the host on, and is the address right? if both, a firewall drops TCP port"
    " {port}: open TCP and UDP {port} and TCP {data_port} there",
    UnreachableReason.NO_ROUTE: "this machine has no route there (ip route get {host}): check cable, address and"
    " gateway",
    UnreachableReason.NOT_ALLOWED: "a firewall on this machine forbids it (nft list ruleset)",
    UnreachableReason.UNKNOWN_NAME: "the name {host} does not resolve here (getent hosts {host}): correct it or"
    " the resolver, or give an IP address; it is looked up anew at each attempt",
    UnreachableReason.NOT_ATOLL: "something else listens at {host} port {port}: correct the address, or the port",
    UnreachableReason.WRONG_CLUSTER: "that site belongs to another cluster (atoll status shows each site's):"
    " remove the address here, or join one of the two anew",
    UnreachableReason.EXPIRED: "its certificate has expired: start its agent where it can reach an issuer; if both"
    " clocks are right it renews by itself",
    UnreachableReason.NOT_YET_VALID: "its certificate begins later than now: set the clock of this machine",
    UnreachableReason.REVOKED: "the site was revoked: remove its address, or join it anew with a new token",
    UnreachableReason.OTHER_SITE: "the address has passed to another site: nothing to do, the new one is learned",
    UnreachableReason.WE_WRONG_CLUSTER: "that site belongs to another cluster: remove the address here, or join one"
    " of the two anew",
    UnreachableReason.WE_EXPIRED: "compare the clocks of both machines; if they agree, let this site reach an"
    " issuer so that it renews its certificate",
    UnreachableReason.WE_NOT_YET_VALID: "set the clock of the machine at {host}: it is behind",
    UnreachableReason.WE_REVOKED: "this site was revoked: bring it back with atoll recover and a new token",
    UnreachableReason.TURNED_AWAY: "see the journal of the site at {host}",
    UnreachableReason.BROKEN_OFF: "the connection broke: see the journal of the site at {host}; if it breaks each"
    " time, compare the clocks of both machines, and see whether a middlebox cuts TLS 1.3",
    UnreachableReason.UDP_BLOCKED: "TLS works and UDP does not come back: open UDP port {port} in both directions"
    " between here and {host}",
    UnreachableReason.TLS_BLOCKED: "UDP works and TLS does not: open TCP port {port} between here and {host}",
    UnreachableReason.OTHER: "see the journal of this site and of the one at {host}",
}


def remedy(cause: UnreachableReason, host: str, port: int, data_port: int) -> str:
    """What the operator should do; empty if nothing."""
    return _REMEDIES.get(cause, "").format(host=host, port=port, data_port=data_port)
