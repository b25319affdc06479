"""Orders the members that may relay to a site which has no homes.

An older member that nobody can call waits at the first relays of its list, and callers ask there, so all
sites must compute nearly the same list. Rendezvous hashing of the ids does that: a site that joins
or leaves does not change the order of the others.
"""

from collections.abc import Callable, Mapping
from hashlib import sha256
from typing import Final

from agent.foundation.ids import SiteId
from agent.logic.membership.member import Member
from agent.logic.membership.member_addresses import can_relay, has_one_port

RELAYS_MAX: Final = 6
"""Relays tried for one connection; a site that reaches none of them is cut off from most others."""
WAITING_RELAYS: Final = 4
"""Number of relays at which a member that nobody can call waits."""
ANYWHERE: Final = "*"


def relays(site: SiteId, members: Mapping[SiteId, Member], jurisdiction: Callable[[SiteId], str]) -> tuple[SiteId, ...]:
    """The living members that others can call, in the order to try them: first in the jurisdiction of ``site``."""
    home = jurisdiction(site)
    able = [
        member
        for member in members.values()
        if member.state == "alive" and member.site != site and not member.record.closed
    ]

    def place(one: Member) -> tuple[bool, bytes]:
        digest = sha256(b"atoll relay\0" + site + one.site).digest()
        return jurisdiction(one.site) != home, digest

    return tuple(member.site for member in sorted(able, key=place))


def shortlist(
    me: SiteId, members: Mapping[SiteId, Member], jurisdiction: Callable[[SiteId], str]
) -> dict[str, list[SiteId]]:
    """Return twice as many relays as one connection tries, for each jurisdiction and for ``ANYWHERE``.

    Each site gets a different selection.
    """
    found: dict[str, list[SiteId]] = {}
    for site in relays(me, members, jurisdiction):
        record = members[site].record
        if can_relay(record) or not has_one_port(record):
            for place in (jurisdiction(site), ANYWHERE):
                if len(listed := found.setdefault(place, [])) < 2 * RELAYS_MAX:
                    listed.append(site)
    return found
