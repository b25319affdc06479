"""Which sites hold a register, and how one of them is replaced without losing the value.

A register starts at the committee that its job's document names. One member is replaced in two changes of the
value itself: the first (odd generation) names the new committee beside the present one, the second (even) puts it
in place. Between the two, and until the second is known to be committed, every read and every write needs a
majority of *both* sets. So the second change carries the whole value to a majority of the new set, which would
otherwise answer from whatever it remembers. A committee grows or shrinks in the same way.

Rules:

- A value that one acceptor has accepted may name a roster that was never committed. A reader may follow it all the
  same: asking both sets is never wrong, only perhaps more than is needed.
- One set alone suffices if a value that names it as the present one is known to be committed.
- A value without a roster has generation 0, and is held by the committee in the job's document.

Source: Rystsov 2018, section 2.3 (membership change): replacing acceptors one by one without carrying the
value over ("rescan") loses it.
"""

from collections.abc import Callable, Collection
from typing import Annotated

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.election.unique_ballots import quorum_of
from agent.wire.membership_records import Counter, Site
from agent.wire.messagepack_codec import AtMost

MEMBERS_MAX = 5
GENERATION_JUMP = 2**20
"""A recovery adds this to the generation."""
FOLLOWED_MAX = 8
"""Changes of the committee that one read or change follows; normally there is one at most."""

Members = Annotated[tuple[Site, ...], AtMost(MEMBERS_MAX)]
Parts = tuple[tuple[SiteId, ...], ...]
"""Sets of sites; a vote needs a majority of each."""


class CommitteeRoster(Struct):
    """The sites that hold a register, as its value names them."""

    generation: Counter
    """Odd: a change is under way."""
    members: Members
    others: Members
    """Odd generation: the new committee. Even: the former one, or empty if it has no vote any more."""

    @property
    def is_joint(self) -> bool:
        """Whether ``others`` are about to replace ``members``."""
        return self.generation % 2 == 1

    @property
    def is_sound(self) -> bool:
        """Whether a replacement or a change of size can have led to it; a roster from another site may be anything."""
        members, others = set(self.members), set(self.others)
        if not members or len(members) < len(self.members) or len(others) < len(self.others):
            return False
        if not others:
            return not self.is_joint
        if self.is_resized:
            return len(members) % 2 == len(others) % 2 == 1 and (members < others or others < members)
        return len(others - members) == 1

    @property
    def is_resized(self) -> bool:
        """Whether it names two committees of different sizes, which releases before 0.4.0 take for unsound."""
        return len(self.others) not in (0, len(self.members))

    def parts(self, *, is_committed: bool) -> Parts:
        """The sets whose majorities are needed."""
        if self.others and (self.is_joint or not is_committed):
            return (self.members, self.others)
        return (self.members,)


RosterOf = Callable[[bytes], CommitteeRoster | None]
"""The roster that a value names; None: generation 0."""


class KnownCommittee(Struct):
    """What a site knows of a register's committee."""

    roster: CommitteeRoster
    is_committed: bool = True

    @property
    def parts(self) -> Parts:
        """The sets whose majorities are needed."""
        return self.roster.parts(is_committed=self.is_committed)


def pinned(committee: tuple[SiteId, ...]) -> KnownCommittee:
    """The committee at the start."""
    assert committee, "a register has a committee"
    assert len(set(committee)) == len(committee), "each member has one vote"
    return KnownCommittee(CommitteeRoster(0, committee, ()))


def replaced(roster: CommitteeRoster, gone: SiteId, by: SiteId) -> CommitteeRoster:
    """The first change: name a new committee with ``by`` in place of ``gone``."""
    assert not roster.is_joint, "one change at a time"
    to_come = tuple(by if site == gone else site for site in roster.members)
    return CommitteeRoster(roster.generation + 1, roster.members, to_come)


def released(roster: CommitteeRoster) -> CommitteeRoster:
    """The second change: put the new committee in place."""
    assert roster.is_joint, "nothing is under way"
    return CommitteeRoster(roster.generation + 1, roster.others, roster.members)


def newer_in(value: bytes | None, known: KnownCommittee, roster_of: RosterOf | None) -> CommitteeRoster | None:
    """The roster that ``value`` names, if it is newer than ``known``."""
    if value is None or roster_of is None:
        return None
    roster = roster_of(value)
    is_newer = roster is not None and roster.generation > known.roster.generation
    return roster if is_newer else None


def recoveries_in(value: bytes | None, roster_of: RosterOf | None) -> int:
    """How many recoveries came before ``value``."""
    roster = None if value is None or roster_of is None else roster_of(value)
    return 0 if roster is None else roster.generation // GENERATION_JUMP


def is_behind(value: bytes | None, known: KnownCommittee, roster_of: RosterOf | None) -> bool:
    """Whether the present committee holds an older value than the one that put it in place."""
    if known.roster.generation == 0 or roster_of is None or len(known.parts) > 1:
        return False
    roster = None if value is None else roster_of(value)
    return roster is None or roster.generation < known.roster.generation


class Voters:
    """Counts votes of one or two committees."""

    def __init__(self, parts: Parts, me: SiteId) -> None:
        """``me`` comes first in ``everyone``."""
        self._parts = parts
        everyone = dict.fromkeys(site for part in parts for site in part)
        self.everyone = tuple(sorted(everyone, key=lambda site: site != me))

    def have(self, sites: Collection[SiteId]) -> bool:
        """Whether ``sites`` hold a majority of each part."""
        return all(sum(site in sites for site in part) >= quorum_of(len(part)) for part in self._parts)

    def can_have(self, out: Collection[SiteId]) -> bool:
        """Whether a majority of each part is possible without the votes of ``out``."""
        return self.have([site for site in self.everyone if site not in out])
