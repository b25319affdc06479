"""Rows for ``atoll peers``: every way to find other sites, and the result of each."""

from collections.abc import Iterator
from dataclasses import asdict
from typing import TYPE_CHECKING

from agent.daemon.core.listen_checks import host_port
from agent.foundation.ids import SiteId
from agent.logic.site.mesh.peer_candidate_addresses import Hint
from agent.logic.site.site import Site
from agent.logic.site.unreachable_reason_codes import REACHED, UnreachableReason, remedy
from agent.wire.answers.members import PeerRow
from agent.wire.answers.status import DiscoveryAttempts, DiscoveryCounts, MdnsCounts

if TYPE_CHECKING:
    from agent.drivers.mesh.mdns import Mdns

SHOWN_AS = {"book": "peer-book"}
_FIREWALL = "if sites beside this one are not found, open UDP port 5353 (multicast DNS) here and there"


def peer_rows(site: Site, mdns: "Mdns | None", now: float, wall_offset_s: float) -> list[PeerRow]:
    """One row for each interface, each address of each mechanism, and each partly reachable member.

    Args:
        site: whose addresses and members are shown.
        mdns: None if it is switched off.
        now: the site's clock, seconds.
        wall_offset_s: Unix time minus the site's clock.
    """
    rows = [*_interfaces(mdns), *_hints(site), *_members(site, now)]
    for row in rows:
        if row.last_at is not None:
            row.last_at += wall_offset_s
        if row.next_at is not None:
            row.next_at += wall_offset_s
    return rows


def counters(site: Site, mdns: "Mdns | None") -> DiscoveryCounts:
    """Counts for scripts and metrics; all except ``hints`` only rise."""
    found = DiscoveryCounts(
        hints=len(site.discovery.hints),
        turned_away=site.discovery.turned_away,
        attempts=[
            DiscoveryAttempts(source=SHOWN_AS.get(mechanism, mechanism), cause=cause.value, count=count)
            for (mechanism, cause), count in sorted(site.discovery.outcomes.items())
        ],
    )
    if mdns is not None:
        gate = mdns.gate
        found.mdns = MdnsCounts(
            **asdict(mdns.counts), packets=gate.passed, packets_foreign=gate.foreign, packets_excess=gate.excess
        )
    return found


def _row(source: str, target: str, outcome: str, cause: str, reason: str, remedy: str = "") -> PeerRow:
    return PeerRow(
        source=source,
        target=target,
        site=None,
        name=None,
        outcome=outcome,
        cause=cause,
        reason=reason,
        mend=remedy,
        last_at=None,
        next_at=None,
        attempts=0,
    )


def _interfaces(mdns: "Mdns | None") -> Iterator[PeerRow]:
    if mdns is None:
        yield _row("mdns", "every interface", "off", "switched off", "[discovery] mdns = false")
        return
    if mdns.failure:
        yield _row(
            "mdns",
            "every interface",
            "failed",
            "no multicast",
            mdns.failure,
            "allow multicast on this network, or name seeds in [discovery]",
        )
        return
    counts = mdns.counts
    for interface in mdns.choice.used:
        own = {str(address.ip) for address in interface.usable}
        addresses = ", ".join(mdns.announced) or "nothing ([network] inbound = false)"
        scoped = [a for a in own if a.startswith("fe80:")]
        reason = f"announces {addresses}; {counts.taken} announcements of this cluster heard"
        if scoped and mdns.announced and not own.intersection(mdns.announced):
            reason += f"; {scoped[0]} is left out: a link-local IPv6 address means nothing to other sites"
        remedy = "" if counts.taken else _FIREWALL
        yield _row("mdns", interface.name, "connected", "announced", reason, remedy)
    for name, why in mdns.choice.left_out:
        remedy = "take it out of discovery.deny_interfaces" if why.startswith("denied") else ""
        yield _row("mdns", name, "left out", "left out", why, remedy)
    if not mdns.choice.used:
        yield _row(
            "mdns",
            "every interface",
            "waiting",
            "no interface",
            "no interface that may be used is up; it is followed",
            "see the interfaces above, and [discovery] interfaces",
        )
    if mdns.conflict:
        yield _row(
            "mdns",
            mdns.conflict,
            "failed",
            "name conflict",
            f"{mdns.conflict} announces something under this site's name ({counts.conflicts} times)",
            "a copy of this site's state directory runs there, or somebody forges announcements",
        )


def _hints(site: Site) -> Iterator[PeerRow]:
    for hint in site.discovery.hints:
        for mechanism in sorted(hint.mechanisms):
            yield _hint(site, hint, SHOWN_AS.get(mechanism, mechanism))


def _hint(site: Site, hint: Hint, source: str) -> PeerRow:
    where, cause = hint.endpoint, hint.cause
    outcome = "connected" if cause in REACHED else "failed"
    if cause is UnreachableReason.WAITING:
        outcome = "waiting"
    row = _row(
        source,
        host_port(where.host, where.mesh_port),
        outcome,
        cause.value,
        hint.detail or cause.value,
        remedy(cause, where.host, where.mesh_port, where.data_port),
    )
    if hint.is_being_tried:
        row.outcome = outcome if cause in REACHED else "trying"
    row.site = hint.site.hex() if hint.site is not None else None
    row.name = _name(site, hint.site)
    row.last_at, row.next_at, row.attempts = hint.last_at, hint.next_at, hint.attempts
    return row


def _members(site: Site, now: float) -> Iterator[PeerRow]:
    """Members with which only UDP or only TLS works, or that refuse calls."""
    paths = site.gossip_paths
    for member in site.swim.members().values():
        fault = site.reachability.fault(member, now)
        if fault is None and member.state == "alive" and paths.is_udp_missing(member.site):
            fault = UnreachableReason.UDP_BLOCKED  # probes succeed, but only through a home
        if fault is None:
            continue
        where, called = member.record.endpoint, site.reachability.last_call(member.site)
        outcome = "blocked" if fault in (UnreachableReason.UDP_BLOCKED, UnreachableReason.TLS_BLOCKED) else "failed"
        row = _row(
            "member",
            host_port(where.host, where.mesh_port),
            outcome,
            fault.value,
            called.detail if called is not None and called.detail else "TCP responds, UDP does not",
            remedy(fault, where.host, where.mesh_port, where.data_port),
        )
        row.site, row.name = member.site.hex(), _name(site, member.site)
        row.last_at = None if called is None else called.at
        yield row


def _name(site: Site, who: SiteId | None) -> str | None:
    if who is None:
        return None
    identity = site.identity if who == site.me else site.identities.get(who)
    return identity.claims.name if identity is not None else None
