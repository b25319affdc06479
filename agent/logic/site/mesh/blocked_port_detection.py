"""Tells whether TLS or UDP is blocked between this site and a member.

A blocked port is the most frequent fault of a new site, and the confusing case is that only one of
the two works.
"""

from collections import OrderedDict

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.membership.member import Member
from agent.logic.site.unreachable_reason_codes import NO_ANSWER, REACHED, UnreachableReason
from agent.wire.limits import MEMBERS_MAX

UDP_EXPECTED_S = 15.0
"""A living member of a usual cluster is probed at least this often. If no probe was answered since it appeared, its UDP
replies do not arrive."""


class LastCall(Struct):
    """Result of the last call to a member."""

    at: float
    cause: UnreachableReason
    detail: str
    boot_epoch: int | None = None
    """The member's when the call began, if it was known."""
    network_epoch: int = 0
    """This site's when the call began."""


class Reachability:
    """The last call to each member."""

    def __init__(self) -> None:
        """Start without any call."""
        self._last_calls: OrderedDict[SiteId, LastCall] = OrderedDict()
        self.network_epoch = 0

    def network_changed(self) -> None:
        """This site has a new address or hears others again, so earlier calls may have failed at its own end."""
        self.network_epoch += 1

    def record_call(
        self,
        site: SiteId,
        now: float,
        cause: UnreachableReason,
        detail: str,
        boot_epoch: int | None = None,
        *,
        network_epoch: int = 0,
    ) -> None:
        """Store the result of a call."""
        self._last_calls[site] = LastCall(now, cause, detail, boot_epoch, network_epoch)
        self._last_calls.move_to_end(site)
        if len(self._last_calls) > MEMBERS_MAX:
            self._last_calls.popitem(last=False)

    def last_call(self, site: SiteId) -> LastCall | None:
        """The last call to ``site``; None if there was none."""
        return self._last_calls.get(site)

    def current_call(self, member: Member) -> LastCall | None:
        """The last call to ``member``, unless it failed before the member came back or this site reconnected."""
        called = self._last_calls.get(member.site)
        if called is None or called.cause in REACHED or member.state != "alive":
            return called
        is_same_run = called.boot_epoch in (None, member.record.boot_epoch)
        is_same_network = called.network_epoch == self.network_epoch
        return called if is_same_run and is_same_network and called.at >= member.changed_at else None

    def is_reachable(self, site: SiteId) -> bool:
        """Whether the last call to ``site`` was answered."""
        called = self._last_calls.get(site)
        return called is not None and called.cause in REACHED

    def fault(self, member: Member, now: float) -> UnreachableReason | None:
        """Why a living member is only partly reachable; None if both TLS and UDP work, or neither.

        If the member answered the last call with a refusal, this is the reason of the refusal.
        """
        if member.state not in ("alive", "suspect"):
            return None
        called = self.current_call(member)
        has_tls = called is not None and called.cause in REACHED
        # Hardly anybody probes a member on a metered link.
        is_old = now - member.changed_at > UDP_EXPECTED_S and not member.record.is_metered
        has_udp = member.rtt_s is not None and not member.is_relayed
        if has_udp and called is not None and not has_tls:
            return UnreachableReason.TLS_BLOCKED if called.cause in NO_ANSWER else called.cause
        if (member.is_relayed or (is_old and member.rtt_s is None)) and has_tls:
            return UnreachableReason.UDP_BLOCKED
        return None
