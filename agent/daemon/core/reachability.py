"""Which members cannot be called from here, and whether others can call this site.

The gateway's experience takes precedence, then calls of this process, then what a site's record
says.
"""

from collections.abc import Iterable

from agent.daemon.core.findings import Finding
from agent.foundation.ids import SiteId
from agent.logic.catalog.hybrid_clock import DIFFERS_MS
from agent.logic.membership.member import Member
from agent.logic.site.mesh.connection_planning import DIRECT
from agent.logic.site.mesh.inbound_reachability import unreachable_reason
from agent.logic.site.site import Site
from agent.logic.site.unreachable_reason_codes import UnreachableReason
from agent.wire.gateway_control_messages import Traffic


def obstacles(
    site: Site, traffic: Traffic | None, now: float, only: Iterable[Member] | None = None
) -> dict[SiteId, str]:
    """Return why each living member cannot be called, omitting reachable members; ``only`` limits the members."""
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
            reason = "" if is_detoured else f"TCP port {where.mesh_port} does not respond"
        elif not reason and fault not in (None, UnreachableReason.UDP_BLOCKED):
            reason = str(fault)
        elif not reason and not site.reachability.is_reachable(member.site):
            reason = unreachable_reason(member.record)
        if reason:
            found[member.site] = reason
    return found


def own_reasons(site: Site) -> list[str]:
    """Why others cannot call this site, and whether its clock is wrong."""
    return [*inbound_reasons(site), *clock_check(site).reasons]


def inbound_reasons(site: Site) -> list[str]:
    """Why others cannot call this site."""
    reason = unreachable_reason(site.swim.record)
    return [f"other sites do not use this one: {reason}"] if reason else []


def clock_check(site: Site) -> Finding:
    """Whether this site's clock agrees with the members'."""
    ahead_s, heard = site.clock_ahead_s, site.clocks_heard
    if not heard:
        return Finding("clock", "not_measured", "no member has told its time")
    evidence = f"{ahead_s:+.0f} s from the median of {heard} members"
    if abs(ahead_s) < DIFFERS_MS / 1000:
        return Finding("clock", "ok", evidence)
    remedy = "set it here or there: resources stamped 300 s ahead are refused; timedatectl status"
    reason = (
        f"the clock here is {abs(ahead_s):.0f} s {'ahead of' if ahead_s > 0 else 'behind'} the median of {heard} other"
        " sites: set it (timedatectl status), or theirs"
    )
    return Finding("clock", "problem", evidence, remedy, reasons=[reason])
