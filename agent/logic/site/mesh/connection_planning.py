"""Decides in which ways a connection to a member is tried, and remembers the one that worked.

    direct     this site connects to the member
    reversed   a home of the member asks it to connect to this site; no third site carries data
    punched    both connect to each other at once, through their NAT; only after a trial has worked
    relayed    a third site copies the encrypted bytes

Residency: a relay is in the jurisdiction of one of the two sites, or in one that both allow (``[network] relay_in``).
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Final, Literal, NamedTuple

from agent.foundation.countries import folded
from agent.foundation.ids import SiteId, short
from agent.foundation.private_addresses import is_private
from agent.foundation.state_machine_interface import NEVER
from agent.logic.identity.claims import Claims
from agent.logic.membership.home_relay_selection import HomeRelayCandidate
from agent.logic.membership.member import REACHABLE, Member
from agent.logic.membership.member_addresses import addresses_of, can_relay, has_one_port, is_hidden
from agent.logic.site.mesh.relay_selection import ANYWHERE, RELAYS_MAX, relays, shortlist
from agent.wire.membership_records import Address, Endpoint, InboundBlock, SiteRecord
from agent.wire.residency_matching import Group, is_within

RETRY_DIRECT_S, HIDDEN_RETRY_DIRECT_S = 30.0, 600.0
"""For so long a detour that worked is tried before the direct way; a hidden member rarely becomes callable."""
RETRY_UNRELAYED_S: Final = 600.0
"""Pause between trials of a punched or reversed connection with one member; each costs two handshakes."""
EARLY_TRIALS_MAX: Final = 3
"""Extra trials within that pause, each made when a relay has won although hole punching had worked.

A busy machine or a lost packet can cause that. If a router causes it often, more handshakes are not worth it.
"""
SHORTLIST_MEMBERS_MIN, SHORTLIST_S = 64, 10.0
"""From this many members on, relays are chosen from a shortlist that is at most this old.

A new connection then need not look at all members.
"""
RTT_UNKNOWN_S: Final = 1.0
"""Assumed for a relay that has not answered a ping yet; half of it in this site's region."""

Kind = Literal["direct", "reversed", "punched", "relayed"]


class ConnectionPath(NamedTuple):
    """One way to connect."""

    kind: Kind
    via: SiteId | None = None
    """The home that sets the connection up, which may be this site, or the relay."""


DIRECT: Final = ConnectionPath("direct")


@dataclass(slots=True)
class _Memory:
    """What has worked with one member, until it moves, restarts, or gets or drops its homes."""

    of: tuple[Endpoint, int, bool]
    way: ConnectionPath | None = None
    direct_at: float = -NEVER
    """From when on the direct way comes first again."""
    can_punch: bool = False
    trial_at: float = -NEVER
    """When a way without a relay may be tried again."""
    is_punch_lost: bool = False
    """A relay has won although punching had worked, and no trial has followed yet."""
    early_trials: int = 0
    """Trials made since ``trial_at`` was set."""


@dataclass(slots=True)
class ConnectionPlanner:
    """The ways from one site to each member."""

    own: Callable[[], SiteRecord]
    members: Mapping[SiteId, Member]
    claims: Callable[[SiteId], Claims | None]
    """From the certificate of a member, or of this site."""
    groups: Callable[[], Sequence[Group]] = tuple
    found_at: Callable[[SiteId], Sequence[Address]] = lambda _: ()
    """Where seeds have led to a member."""
    waits_here: Callable[[SiteId], bool] = lambda _: False
    """Whether an older member that cannot be called waits at this site for callers."""
    link_s: Callable[[SiteId], float] = lambda _: 0.0
    """See ``Swim.link_s``."""
    _memories: dict[SiteId, _Memory] = field(default_factory=dict)
    _shortlist: Mapping[str, Sequence[SiteId]] | None = None
    _shortlist_until: float = -NEVER

    # --- members ---------------------------------------------------------------------------------
    def record(self, site: SiteId) -> SiteRecord | None:
        """The record of a member or of this site."""
        member = self.members.get(site)
        if member is None:
            return own if (own := self.own()).site == site else None
        return member.record

    def name(self, site: SiteId) -> str:
        """The name of a site, for a person."""
        claims = self.claims(site)
        return short(site) if claims is None else claims.name

    def addresses(self, site: SiteId, *, is_test: bool = False) -> tuple[Address, ...]:
        """Where the mesh port of a member may be, the likeliest first; never this site's own address.

        A site outside all private networks leaves out the private addresses of a hidden member, except in a test.
        """
        record, own = self.record(site), self.own()
        if record is None or record.closed & InboundBlock.BY_CHOICE:
            return ()
        found = dict.fromkeys((*addresses_of(record), *self.found_at(site)))
        is_lan_useless = is_hidden(record) and not (is_test or is_private(own.endpoint.host))
        usable = [
            address
            for address in found
            if address not in addresses_of(own) and not (is_lan_useless and is_private(address.host))
        ]
        is_outside = any(not is_private(address.host) for address in usable)
        return tuple(sorted(usable, key=lambda address: is_outside and is_private(address.host)))

    def is_public(self, site: SiteId) -> bool:
        """Whether a member is known at an address that is not private."""
        record = self.record(site)
        if record is None or (record.closed and record.closed & InboundBlock.BY_CHOICE):
            return False
        own, found = addresses_of(self.own()), (*addresses_of(record), *self.found_at(site))
        return any(not is_private(address.host) and address not in own for address in found)

    def home_candidates(
        self, distance_s: Callable[[SiteId], float | None], among: Collection[SiteId] | None = None
    ) -> list[HomeRelayCandidate]:
        """The members that can be this site's home, out of all members or only those ``among``.

        Public members that are gone still count while no public member is alive, because they cannot call this site
        when they return.
        """
        me, living, gone = self.own().site, [], []
        region = None if (own := self.claims(me)) is None else own.region
        allows = cache(partial(self._allows, me))
        for member in map(self.members.get, self.members if among is None else among):
            if member is not None and can_relay(member.record) and (claims := self.claims(member.site)):
                guess_s = RTT_UNKNOWN_S / 2 if claims.region == region else RTT_UNKNOWN_S
                candidate = HomeRelayCandidate(
                    member.site,
                    claims.region,
                    distance_s(member.site) or guess_s,
                    member.state == "alive",
                    self.is_public(member.site),
                    allows(folded(claims.jurisdiction)),
                )
                if member.state in REACHABLE:
                    living.append(candidate)
                elif candidate.is_public:
                    gone.append(candidate)
        return living if any(relay.is_public for relay in living) else living + gone

    # --- residency -------------------------------------------------------------------------------
    def jurisdiction(self, site: SiteId) -> str:
        """The jurisdiction in a site's certificate; empty if that is not known."""
        claims = self.claims(site)
        return "" if claims is None else folded(claims.jurisdiction)

    def refusal(self, relay: SiteId, one: SiteId, other: SiteId) -> str:
        """Why ``relay`` may not carry a connection between two sites; empty if it may."""
        place, ends = self.jurisdiction(relay), (one, other)
        if not place or not all(map(self.jurisdiction, ends)):
            return "the certificate of one of the three sites is not known here yet"
        objecting = [self.name(site) for site in ends if not self._allows(site, place)]
        if not objecting or place in map(self.jurisdiction, ends):
            return ""
        return (
            f"{self.name(relay)} is in {place} and may not relay between {self.name(one)} and"
            f' {self.name(other)}; to allow it, set [network] relay_in = ["{place}"] at {" and ".join(objecting)}'
        )

    def _allows(self, site: SiteId, place: str) -> bool:
        record = self.record(site)
        allowed = (self.jurisdiction(site), *(() if record is None else record.relay_in))
        return is_within(place, allowed, self.groups())

    # --- ways ------------------------------------------------------------------------------------
    def ways(
        self, site: SiteId, now: float, *, is_guest: bool, may_detour: bool, may_relay: bool = True
    ) -> list[ConnectionPath]:
        """The ways to try, in order.

        Args:
            site: a member.
            now: monotonic seconds.
            is_guest: this site is its home.
            may_detour: also use relays for a member that has no homes, and so should be callable.
            may_relay: False if this site is itself the relay: no connection passes two.
        """
        record, own, memory = self.members[site].record, self.own(), self._memory(site)
        homes = self._living([home for home in record.homes if home != own.site])
        ways = [DIRECT] if self.addresses(site) else []
        if is_guest:
            ways.append(ConnectionPath("reversed", own.site))
        elif not is_hidden(own):
            ways += [ConnectionPath("reversed", home) for home in homes]
        if may_relay and (may_detour or is_hidden(record) or record.homes):
            self._update_shortlist(now)
            if memory.can_punch:
                ways += [ConnectionPath("punched", home) for home in homes[:1]]
            ways += [ConnectionPath("relayed", relay) for relay in self._relays(site, homes)]
        if memory.way is not None and now < memory.direct_at:
            kinds = ("punched", memory.way.kind)
            ways.sort(key=lambda way: (way.kind not in kinds, way.kind == "direct"))
        return ways

    def _update_shortlist(self, now: float) -> None:
        if len(self.members) < SHORTLIST_MEMBERS_MIN:
            self._shortlist = None
        elif now >= self._shortlist_until:
            sites = shortlist(self.own().site, self.members, self.jurisdiction)
            self._shortlist, self._shortlist_until = sites, now + SHORTLIST_S

    def _relays(self, site: SiteId, homes: list[SiteId]) -> list[SiteId]:
        own, record = self.own(), self.members[site].record
        among = self.members
        if self._shortlist is not None and has_one_port(record):
            places = {self.jurisdiction(site), self.jurisdiction(own.site), ANYWHERE}
            listed = (relay for place in places for relay in self._shortlist.get(place, ()))
            among = {relay: member for relay in listed if (member := self.members.get(relay))}
        others: Sequence[SiteId] = relays(site, among, self.jurisdiction)
        if not has_one_port(record):  # it waits at the first ones
            here = [own.site] if self.waits_here(site) else []
            return here + [other for other in others if not self.refusal(other, own.site, site)][:RELAYS_MAX]
        others = [
            other
            for other in others
            # An older relay cannot have it called back.
            if can_relay(its := self.members[other].record) or not (record.homes or has_one_port(its))
        ]
        wanted = [relay for relay in dict.fromkeys((*homes, *own.homes, *others)) if relay != site]
        allowed = [relay for relay in self._living(wanted) if not self.refusal(relay, own.site, site)]
        return allowed[:RELAYS_MAX]

    def _living(self, sites: Sequence[SiteId]) -> list[SiteId]:
        """Return the sites that are alive, followed by the suspects."""
        states = {site: one.state for site in sites if (one := self.members.get(site))}
        return [site for wanted in ("alive", "suspect") for site in states if states[site] == wanted]

    def has_relay_failed(self, relay: SiteId) -> bool:
        """Whether connections through a relay are lost."""
        return not self._living((relay,))

    def obstacle(self, site: SiteId) -> str:
        """Why residency leaves no way to a member, if both sites are hidden; else empty."""
        own, record = self.own(), self.record(site)
        if record is None or not (is_hidden(own) and is_hidden(record)) or self._memory(site).way == DIRECT:
            return ""
        relays_in_reach = self._living(list(dict.fromkeys((*record.homes, *own.homes))))
        refusals = [self.refusal(relay, own.site, site) for relay in relays_in_reach]
        return refusals[0] if refusals and not self._relays(site, list(record.homes)) else ""

    def is_cut_off_by_residency(self, site: SiteId) -> bool:
        """Whether both sites are hidden and none of their homes may relay. It ignores which sites run just now."""
        own, record = self.own(), self.record(site)
        if record is None or not (is_hidden(own) and is_hidden(record)):
            return False
        homes = [home for home in {*record.homes, *own.homes} if self.jurisdiction(home)]
        return bool(homes) and all(self.refusal(home, own.site, site) for home in homes)

    # --- what has worked -------------------------------------------------------------------------
    def way_in_use(self, site: SiteId) -> ConnectionPath | None:
        """How the last connection to a member was made; None if there was none, or it failed."""
        return self._memory(site).way if site in self.members else None

    def is_unrelayed(self, site: SiteId) -> bool:
        """Whether a member is not known to need a relay, so that relayed connections to it should be replaced."""
        way = self.way_in_use(site)
        return way is None or way.kind != "relayed"

    def worked(self, site: SiteId, way: ConnectionPath, now: float) -> None:
        """A connection was made."""
        if site not in self.members:
            return
        memory = self._memory(site)
        if way == DIRECT:
            memory.direct_at = -NEVER
        elif now >= memory.direct_at:
            is_far = is_hidden(self.members[site].record)
            memory.direct_at = now + (HIDDEN_RETRY_DIRECT_S if is_far else RETRY_DIRECT_S)
        memory.is_punch_lost = way.kind == "relayed" and (memory.can_punch or memory.is_punch_lost)
        memory.way, memory.can_punch = way, way.kind == "punched"

    def failed(self, site: SiteId) -> None:
        """No way has worked."""
        if site in self.members:
            memory = self._memory(site)
            memory.way, memory.can_punch = None, False

    def may_try_unrelayed(self, site: SiteId, now: float) -> bool:
        """Whether a trial is due after a relayed connection; if so, it counts as made."""
        member = self.members.get(site)
        if member is None or not member.record.homes:
            return False
        memory = self._memory(site)
        if now >= memory.trial_at:
            memory.trial_at, memory.early_trials = now + RETRY_UNRELAYED_S, 0
        elif memory.is_punch_lost and memory.early_trials < EARLY_TRIALS_MAX:
            memory.early_trials += 1
        else:
            return False
        memory.is_punch_lost = False
        return True

    def forget(self) -> None:
        """Try all ways afresh, because this site's network has changed."""
        self._memories.clear()

    def _memory(self, site: SiteId) -> _Memory:
        memory, record = self._memories.get(site), self.members[site].record
        of = record.endpoint, record.boot_epoch, bool(record.homes)
        if memory is None or memory.of != of:
            memory = self._memories[site] = _Memory(of)
        return memory
