"""Decides which sites are a site's witnesses, and how many of them are enough.

A note counts as kept when the witnesses that lack it are no quorum. Every quorum that a restored site hears therefore
includes one that has it.
"""

from collections.abc import Collection, Iterable, Mapping
from heapq import nsmallest
from typing import Final, Literal

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.membership.member import REACHABLE, Member

WITNESSES: Final = 3
"""A note survives the loss of its site together with two others."""

Verdict = Literal["wait", "witnessed", "unwitnessed"]


def choose_witnesses(
    members: Iterable[Member], issuers: Collection[SiteId], address: bytes = b"", count: int = WITNESSES
) -> list[SiteId]:
    """Living sites come first, and among them the issuers, because a new site knows them first.

    Without an ``address``, all sites choose alike. With one, the notes spread over the fleet and avoid metered links.
    """
    origin = int.from_bytes(address)

    def rank(member: Member) -> tuple[bool, bool, bool, int]:
        is_costly = bool(address) and member.record.is_metered
        distance = int.from_bytes(member.site) ^ origin
        return member.state not in REACHABLE, member.site not in issuers, is_costly, distance

    return [member.site for member in nsmallest(count, members, key=rank)]


class WitnessSet(Struct):
    """The witnesses of one note."""

    sites: frozenset[SiteId]
    issuers: frozenset[SiteId]

    def is_quorum(self, sites: Iterable[SiteId]) -> bool:
        """Whether these are a majority. If issuers are witnesses, only they count, because shops are often off."""
        voters = (self.sites & self.issuers) or self.sites
        return 2 * len(voters.intersection(sites)) > len(voters)

    def is_kept_by(self, sites: Iterable[SiteId]) -> bool:
        """Whether a restored site would find a note that only these sites have."""
        return bool(self.sites) and not self.is_quorum(self.sites.difference(sites))

    def judge(self, answers: Mapping[SiteId, bool], awaited: Collection[SiteId], *, is_patient: bool) -> Verdict:
        """Decide whether a restored site has heard enough.

        Args:
            answers: for each site that has answered, whether it vouches that it has lost no note.
            awaited: the sites that may still answer, be they witnesses or not.
            is_patient: they have not had much time yet, and one may have a note that reached no quorum.
        """
        if awaited and is_patient:
            return "wait"
        vouching = {site for site in self.sites if answers.get(site)}
        if self.is_quorum(vouching):
            return "witnessed"
        if not self.sites.isdisjoint(awaited):
            return "wait"
        # Nobody else can know more, as when a shop and its hub were lost together.
        return "witnessed" if 2 * len(vouching) >= len(self.sites) > 0 else "unwitnessed"
