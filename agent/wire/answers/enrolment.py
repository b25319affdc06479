"""Enrolment keys, and the machines that wait to become sites."""

from collections.abc import Sequence

from agent.foundation.fleet_answers import Unanswered
from agent.foundation.json_object import JsonObject


class EnrollingIssuer(JsonObject):
    """An issuer that is not retired."""

    name: str
    problem: str
    """Why it has not answered."""
    is_hidden: bool = False


class EnrolmentKeyRow(JsonObject):
    """The terms of one key."""

    name: str
    state: str
    """``valid``, ``unreachable``, ``used up``, ``expired``, ``admin removed`` or ``revoked``."""
    used: int | None
    limit: int
    expires_at: int
    names: str
    region: str
    tier: str
    jurisdiction: str
    roles: Sequence[str]
    accepts_all: bool
    addresses: Sequence[tuple[str, int]] = ()
    """The hosts and ports that machines with the key call."""
    reached_at: Sequence[str] = ()
    """The running sites that have one of those."""


class Enrolment(JsonObject):
    """``GET /1/enrolment``. It holds no secret."""

    cluster: str
    addresses: Sequence[tuple[str, int]]
    """The hosts and ports of the issuers."""
    jurisdictions: Sequence[str]
    zones: Sequence[str]
    issuers: list[EnrollingIssuer]
    unanswered: Sequence[Unanswered] = ()
    keys_: list[EnrolmentKeyRow]


class WaitingMachine(JsonObject):
    """A machine that has asked an issuer. Nobody has checked its serial, mac, host and hardware."""

    machine: str
    serial: str
    mac: str
    host: str
    hardware: str
    address: str
    key: str
    names: str
    region: str
    tier: str
    jurisdiction: str
    since: float
    heard: float
    is_rejected: bool
    issuer: str


class Machines(JsonObject):
    """The machines that wait for an admin."""

    machines: list[WaitingMachine]


class MachineDecided(JsonObject):
    """An accepted machine has a ``name``."""

    machine: str
    name: str = ""
