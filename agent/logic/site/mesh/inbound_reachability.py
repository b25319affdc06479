"""Finds out whether other sites can call this one, by asking a few of them to try.

A site behind address translation or a firewall can call others, so only others can tell that its
ports are closed. The majority's finding goes into this site's record, and the site then keeps
connections to homes (``membership.home_relay_selection``). A wrong clock or certificate counts as closed too.

Members with public addresses are asked if there are any: neighbours in the same LAN say nothing
about the rest of the cluster. A site that has only private addresses presumes their answer.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Final

from agent.foundation.backoff import Backoff
from agent.foundation.ids import SiteId
from agent.foundation.private_addresses import is_private
from agent.foundation.randomness import Rng
from agent.foundation.state_machine_interface import NEVER
from agent.logic.membership.member import Member
from agent.logic.membership.member_addresses import addresses_of, has_one_port, is_hidden, is_reachable
from agent.logic.membership.swim import Swim
from agent.logic.site.site_events_and_effects import AskSite, CallEnded
from agent.wire.membership_records import Endpoint, InboundBlock, SiteRecord
from agent.wire.mesh_calls import DialBack, DialedBack

ASKED: Final = 3
"""Sites asked to connect; two of them outvote one whose own link is down."""
TIMEOUT_S: Final = 10.0
"""Long enough for two connection attempts by the asked site."""
OPEN_PAUSE_S, CLOSED_PAUSE_S = 30.0, 10.0
"""Time to the next check after a new result; short, so that an opened port is noticed soon."""
PAUSE_GROWTH, SETTLED_PAUSE_S = 1.5, 300.0
"""Each check that finds nothing new makes the pause longer, up to a limit.

A check costs three handshakes for each site that is asked, so only one site is asked to confirm a result. If that site
finds something else, the other sites are asked at once.
"""
DISTANT_PAUSE_GROWTH, DISTANT_SETTLED_PAUSE_S = 4.0, 1800.0
"""The same after a distant member was asked."""
SPREAD_S, CROWD = 0.1, 8
"""The first check is spread over this time for each member beyond ``CROWD`` per site that can be asked: a few hubs may
serve a thousand hidden sites that start at once."""
LAG_S_MAX: Final = 2.0
"""After a longer stall during a check, a closed port is not believed: this process may have answered late."""
METERED_PAUSE_S: Final = 6 * 3600.0
"""The same for a site on a metered link: a check costs some twenty kilobytes."""
SOON_S: Final = 1.0
"""Delay after a network change, because the rest of the network needs a moment too."""
NOT_LISTENING: Final = InboundBlock.MESH | InboundBlock.DATA | InboundBlock.BY_CHOICE
_PORTS = (InboundBlock.MESH, InboundBlock.DATA)


class InboundReachability:
    """Result of the latest check from outside."""

    def __init__(
        self,
        swim: Swim,
        rng: Rng,
        ask: AskSite,
        changed: Callable[[InboundBlock, float], None],
        is_public: Callable[[SiteId], bool] = lambda _: False,
        links: Collection[SiteId] = (),
    ) -> None:
        """``changed`` is called with each new result.

        ``is_public``: see ``ConnectionPlanner``; ``links``: see ``GossipPaths``.
        """
        self._links = links
        self._is_public, self._is_public_asked = is_public, False
        self._is_decided = bool(swim.record.closed)
        """Whether the result comes from public members.

        A result from neighbours holds only while no public member lives.
        """
        self._swim, self._rng, self._ask, self._changed = swim, rng, ask, changed
        self._next_at = NEVER
        self._waiting = 0
        self._votes: list[InboundBlock] = []
        self._is_costly, self._equal_results, self._unanswered = False, 0, 0
        self._is_distant = False
        self._is_sample = False
        """Only one of several sites was asked."""
        self._lag_s = 0.0
        self._ports = InboundBlock(swim.record.closed)
        self._is_clock_wrong = False
        self.evidence: tuple[str, ...] = ()
        """Reports of the sites that could not connect, each a sentence."""

    @property
    def closed(self) -> InboundBlock:
        """Why others cannot call this site; 0 if they can, as far as is known."""
        return self._ports | (InboundBlock.CLOCK if self._is_clock_wrong else InboundBlock(0))

    def wake_at(self) -> float:
        """When the next check is due."""
        return NEVER if self._waiting else self._next_at

    def ports_opened(self, now: float) -> None:
        """All ports are open: start checking."""
        if self._next_at == NEVER and not self._waiting and self._ports != NOT_LISTENING:
            crowd = len(self._swim.members()) // max(1, len(self._askable()[0]))
            self._next_at = now + SOON_S + self._rng.uniform(0.0, SPREAD_S * max(0, crowd - CROWD))

    def lagged(self, lag_s: float) -> None:
        """Note that this process has stalled for this many seconds."""
        self._lag_s += lag_s

    def members_changed(self, now: float, sites: Iterable[SiteId] | None = None) -> None:
        """If this site has only private addresses, presume its ports closed as soon as a public member appears.

        Waiting for a real check would take too long: a failing connection takes longer than a suspicion. ``sites``: the
        members that have changed; None: any.
        """
        if self._is_decided or not all(is_private(address.host) for address in addresses_of(self._swim.record)):
            return
        if (sites is None or any(map(self._is_public, sites))) and self._askable()[1]:
            self._is_decided, self._ports = True, InboundBlock.MESH | InboundBlock.DATA
            self.network_changed(now)
            self._changed(self.closed, now)

    def network_changed(self, now: float) -> None:
        """This site's network changed: check again soon."""
        self._equal_results = self._unanswered = 0
        if self._next_at != NEVER:
            self._next_at = min(self._next_at, now + SOON_S)

    def set_clock_wrong(self, *, is_wrong: bool, now: float) -> None:
        """Set whether this site's clock or certificate is wrong."""
        if is_wrong != self._is_clock_wrong:
            self._is_clock_wrong = is_wrong
            self._changed(self.closed, now)

    def woke(self, now: float) -> None:
        """Start a check if one is due."""
        if now < self._next_at or self._waiting:
            return
        alive, self._is_public_asked = self._askable()
        self._is_costly = self._swim.is_metered or all(peer.record.is_metered for peer in alive)
        self._next_at = now + (METERED_PAUSE_S / 12 if alive and self._is_costly else CLOSED_PAUSE_S)
        self._votes, self.evidence = [], self.evidence if alive else ()
        count = 1 if self._equal_results else ASKED
        self._lag_s, self._is_sample = 0.0, count == 1 < len(alive)
        asked = self._rng.sample(alive, min(count, len(alive)))
        self._is_distant = any(member.is_distant for member in asked)
        for member in asked:
            self._waiting += 1
            self._ask(member.site, member.record.endpoint, DialBack(), TIMEOUT_S, self._answered)

    def _askable(self) -> tuple[list[Member], bool]:
        """The members that are best asked, and whether they are public."""
        alive = [member for member in self._swim.members().values() if member.state == "alive"]
        alive = [member for member in alive if not member.record.is_metered] or alive
        alive = [member for member in alive if not is_hidden(member.record)] or alive
        public = [member for member in alive if self._is_public(member.site)]
        return public or alive, bool(public)

    def _answered(self, ended: CallEnded, now: float) -> None:
        self._waiting -= 1
        if isinstance(ended.reply, DialedBack):  # older versions decline this call
            if not self._votes:
                self.evidence = ()
            self._votes.append(InboundBlock(ended.reply.closed & sum(_PORTS)))
            if ended.reply.detail:
                self.evidence = (*self.evidence, ended.reply.detail)
        if not self._waiting:
            self._count_votes(now)

    def _has_guests(self) -> bool:
        """Whether this site has a public address and guests, which proves that it can be called.

        That outweighs members whose own network is at fault, and whose verdict would cost the guests their home.
        """
        record = self._swim.record
        is_public = not all(is_private(address.host) for address in addresses_of(record))
        return is_public and any(linked not in record.homes for linked in self._links)

    def _count_votes(self, now: float) -> None:
        count = len(self._votes)
        found = InboundBlock(0)
        for port in _PORTS:
            if 2 * sum(port in vote for vote in self._votes) > count:
                found |= port
        if self._has_guests():
            found &= ~InboundBlock.MESH
        if not count or (found & ~self._ports and self._lag_s > LAG_S_MAX):
            self._unanswered += 1
            if not self._is_costly:
                self._next_at = now + self._pause_s(CLOSED_PAUSE_S, self._unanswered)
            return
        self._unanswered = 0
        if found != self._ports and self._is_sample:
            self._equal_results, self._next_at = 0, now
            return
        self._is_decided = self._is_public_asked
        self._equal_results = self._equal_results + 1 if found == self._ports else 1
        if self._is_costly:
            self._next_at = now + METERED_PAUSE_S * self._rng.uniform(0.8, 1.2)
        else:
            first_s = CLOSED_PAUSE_S if found else OPEN_PAUSE_S
            self._next_at = now + self._pause_s(first_s, self._equal_results)
        if found != self._ports:
            self._ports = found
            self._changed(self.closed, now)
        self.members_changed(now)  # a public member may have come while the neighbours were asked

    def _pause_s(self, first_s: float, checks: int) -> float:
        growth = DISTANT_PAUSE_GROWTH if self._is_distant else PAUSE_GROWTH
        settled_s = DISTANT_SETTLED_PAUSE_S if self._is_distant else SETTLED_PAUSE_S
        pause_s = Backoff(first_s, settled_s, factor=growth).pause_s(checks - 1)
        return pause_s * self._rng.uniform(0.8, 1.2)


def closed_reason(closed: int, endpoint: Endpoint) -> str:
    """Why others cannot call a site, for a person; empty if they can."""
    found = []
    if closed & InboundBlock.CLOCK:
        found.append("its clock or its certificate is wrong")
    ports = [
        str(port)
        for flag, port in ((InboundBlock.MESH, endpoint.mesh_port), (InboundBlock.DATA, endpoint.data_port))
        if closed & flag
    ]
    if closed & InboundBlock.BY_CHOICE:
        found.append("it listens at no port for other sites")
    elif ports:
        found.append(f"other sites cannot connect to its TCP port {' and '.join(ports)}")
    return "; ".join(found) or ("it says that others cannot call it" if closed else "")


def unreachable_reason(record: SiteRecord) -> str:
    """Why this site's release cannot reach a site at all, by its record; empty if it can."""
    if is_reachable(record):
        return ""
    reason = closed_reason(record.closed, record.endpoint)
    is_homeless = has_one_port(record) and not record.closed & InboundBlock.CLOCK
    return f"{reason}, and it has no home relay" if is_homeless else reason
