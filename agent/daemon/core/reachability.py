"""Which members cannot be called from here, and whether others can call this site.

The gateway's experience takes precedence, then calls of this process, then what a site's record
says.
"""

from collections.abc import Iterable

from agent.catalog.hybrid_clock import DIFFERS_MS
from agent.daemon.core.site_names import name_of
from agent.foundation.ids import SiteId
from agent.membership.member import Member
from agent.site.mesh.connection_planning import DIRECT
from agent.site.mesh.inbound_reachability import unreachable_reason
from agent.site.site import Site
from agent.site.unreachable_reason_codes import UnreachableReason
from agent.wire.gateway_control_messages import Traffic

Check = tuple[str, bool, str, str]
"""A check of ``atoll doctor``: its name, whether it passed, evidence, remedy."""
NAMED_MAX = 5


def obstacles(
    site: Site, traffic: Traffic | None, now: float, only: Iterable[Member] | None = None
) -> dict[SiteId, str]:
    """Why living members, or ``only`` these, cannot be called, by site; reachable ones are left out."""
    reported = {peer.site: peer.obstacle for peer in traffic.peers} if traffic is not None else {}
    found: dict[SiteId, str] = {}
    for member in site.swim.members().values() if only is None else only:
        if member.state not in ("alive", "suspect"):
            continue
        where, fault = member.record.endpoint, site.reachability.fault(member, now)
        reason = reported.get(member.site, "")
        reason = site.planner.obstacle(member.site) or reason
        if not reason and fault is UnreachableReason.TLS_BLOCKED:
            is_detoured = site.planner.way_in_use(member.site) not in (None, DIRECT)
            reason = "" if is_detoured else f"TCP port {where.mesh_port} does not answer"
        elif not reason and fault not in (None, UnreachableReason.UDP_BLOCKED):
            reason = str(fault)
        elif not reason and not site.reachability.is_reachable(member.site):
            reason = unreachable_reason(member.record)
        if reason:
            found[member.site] = reason
    return found


def own_reasons(site: Site) -> list[str]:
    """For ``atoll status``: why others cannot call this site, and whether its clock is wrong."""
    reason = unreachable_reason(site.swim.record)
    found = [f"other sites do not use this one: {reason}"] if reason else []
    ahead_s, heard = site.clock_ahead_s, site.clocks_heard
    if abs(ahead_s) >= DIFFERS_MS / 1000:
        where = "ahead of" if ahead_s > 0 else "behind"
        found.append(
            f"the clock here is {abs(ahead_s):.0f} s {where} the median of {heard} other sites:"
            " set it (timedatectl status), or theirs"
        )
    return found


def outbound_check(site: Site, found: dict[SiteId, str]) -> Check:
    """For ``atoll doctor``; ``found``: the result of ``obstacles``."""
    named = [f"{name_of(site, member)}: {why}" for member, why in list(found.items())[:NAMED_MAX]]
    if len(found) > NAMED_MAX:
        named.append(f"and {len(found) - NAMED_MAX} more")
    outbound = "; ".join(named) or "every living member can be called"
    return ("outbound calls", not found, outbound, "see atoll peers --why here, and atoll doctor there")
