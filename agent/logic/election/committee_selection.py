"""Which sites hold a job's register: the job names the first ones, and only the register itself names later ones.

Rule: no failure domain holds a majority, if that is possible. Regions are the domains (sites of one region
share an uplink, a circuit, a landlord); within a region the steadier tier comes first. A larger committee
survives more failures, so five sites are taken if no region then holds three, else three, else one.

Hidden sites fail together with their homes, and metered sites pay for each round's parameters. Both are taken only if
there are no others, or as the third beside two.
"""

from collections import defaultdict
from collections.abc import Container, Sequence
from hashlib import sha256

from agent.foundation.errors import UsageError
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import JobId, SiteId
from agent.logic.election.unique_ballots import quorum_of
from agent.wire.catalog_documents import Region

SIZES = (5, 3)
"""The possible sizes of a committee.

Seven members would slow round trips and add disk commits, only to survive a third simultaneous loss. Two or four
members tolerate no more losses than one or three.
"""
STEADINESS = {"core": 0, "regional": 1, "edge": 2}
"""Lower is steadier: mains power, wired uplink, staff nearby."""

STANDBYS = 2
"""With the only member, as many copies as a committee of three has."""

EVERY_REGION = "*"
REGIONS_MAX = 64
"""As ``Job.regions``: more would not fit a document of 32 KiB with their committees."""
REGION_COMMITTEE_MAX = 3
"""A region is one failure domain, however many sites it has: a larger committee would not survive more failures."""


class CommitteeCandidate(Struct):
    """A site that may hold registers; region and tier are from its certificate."""

    site: SiteId
    region: str
    tier: str
    is_hidden: bool = False
    """Others reach it through its homes only."""
    is_metered: bool = False
    is_outdated: bool = False
    """Its release knows neither standbys nor committees that change their size."""


def choose_committee(job: JobId, seats: Sequence[CommitteeCandidate], size_max: int = 5) -> tuple[SiteId, ...]:
    """Five, three or one of ``seats``; the same for every caller with the same seats in any order.

    Args:
        job: spreads the committees of different jobs over the sites.
        seats: live sites that may hold the job, each once; at least one.
        size_max: largest committee wanted.

    Returns:
        The committee, in a stable order without a meaning.
    """
    assert seats, "somebody must hold the register"
    # A metered hub comes before hidden sites, whose traffic would pass through it anyway.
    best = min((seat.is_hidden, seat.is_metered) for seat in seats)
    ranked = _spread(job, [seat for seat in seats if (seat.is_hidden, seat.is_metered) == best])
    if len(ranked) == min(SIZES) - 1:
        others = _spread(job, [seat for seat in seats if seat not in ranked])
        ranked += sorted(others, key=lambda seat: seat.is_metered)[:1]
    sizes = [size for size in SIZES if size <= min(size_max, len(ranked))]
    for size in sizes:
        if _largest_domain(ranked[:size]) < quorum_of(size):
            return tuple(seat.site for seat in ranked[:size])
    # Too few regions for that: the largest committee still survives the most single failures.
    return tuple(seat.site for seat in ranked[: sizes[0] if sizes else 1])


def choose_regions(job: JobId, wanted: Sequence[str], seats: Sequence[CommitteeCandidate]) -> tuple[Region, ...]:
    """The regions of a job, each with the committee that holds its register.

    Args:
        job: spreads the committees of different jobs over the sites.
        wanted: names of regions; ``*`` stands for every region with two sites.
        seats: live sites that may hold the job.

    Raises:
        UsageError: a region has no such site, ``*`` matches none, or there are more regions than a job may have.
    """
    by_name: dict[str, list[CommitteeCandidate]] = defaultdict(list)
    for seat in seats:
        by_name[seat.region].append(seat)
    names = set(wanted) - {EVERY_REGION}
    if EVERY_REGION in wanted:
        names |= {name for name, there in by_name.items() if len(there) > 1}
        if not names:
            raise UsageError(
                "no region has two living sites that may hold the job",
                why=f"regions = [{EVERY_REGION!r}] selects every region that has",
                mend="name regions, or submit the job without any",
            )
    if missing := sorted(names - by_name.keys()):
        raise UsageError(
            f"no living site that may hold the job is in region {missing[0]!r}",
            mend=f"living sites are in {', '.join(sorted(by_name))}",
        )
    if len(names) > REGIONS_MAX:
        raise UsageError(f"{len(names)} regions", why=f"a job may have {REGIONS_MAX}")
    return tuple(Region(name, choose_committee(job, by_name[name], REGION_COMMITTEE_MAX)) for name in sorted(names))


def choose_substitute(
    job: JobId, kept: Sequence[CommitteeCandidate], seats: Sequence[CommitteeCandidate]
) -> SiteId | None:
    """The best of ``seats`` to join ``kept``: if possible unmetered, not hidden, from another region, and steady."""
    regions = [seat.region for seat in kept]
    ranked = sorted(
        seats, key=lambda seat: (seat.is_metered, seat.is_hidden, regions.count(seat.region), *_preference(job, seat))
    )
    return ranked[0].site if ranked else None


def next_committee(
    job: JobId,
    members: tuple[SiteId, ...],
    seats: Sequence[CommitteeCandidate],
    *,
    may_resize: bool,
    is_recovered: bool = False,
) -> tuple[SiteId, ...]:
    """The committee after one step towards what a new job would get: larger, smaller, or with one member replaced.

    Args:
        job: spreads the committees of different jobs over the sites.
        members: the present committee. It shrinks only if one of them is lost.
        seats: the members that are not lost, and the sites that could join them.
        may_resize: all sites can follow a change of the size.
        is_recovered: an only member may be a shop that has stepped in while there was no hub.
    """
    kept = [seat for seat in seats if seat.site in members]
    if not kept:
        return members
    free = {seat.site: seat for seat in seats if seat.site not in members}
    kept_sites = {seat.site for seat in kept}
    lost = [site for site in members if site not in kept_sites]
    ideal_size = len(choose_committee(job, seats))
    if may_resize and lost and ideal_size < len(members):
        return choose_committee(job, kept, ideal_size)
    if may_resize and not lost and ideal_size > len(members):
        return _grown_committee(job, kept, free, ideal_size)

    substitute = choose_substitute(job, kept, list(free.values()))
    if substitute is None:
        return members
    replaceable = lost or _worse_members(members, kept, free[substitute], is_recovered=is_recovered)
    return tuple(substitute if site in replaceable[:1] else site for site in members)


def _grown_committee(
    job: JobId, kept: Sequence[CommitteeCandidate], free: dict[SiteId, CommitteeCandidate], size: int
) -> tuple[SiteId, ...]:
    """Add sites, which are taken out of ``free``, until the committee has ``size`` members or none is left."""
    grown = list(kept)
    while len(grown) < size and (site := choose_substitute(job, grown, list(free.values()))):
        grown.append(free.pop(site))
    return tuple(seat.site for seat in grown)


def _worse_members(
    members: Sequence[SiteId], kept: Sequence[CommitteeCandidate], substitute: CommitteeCandidate, *, is_recovered: bool
) -> list[SiteId]:
    """Return the members that should give way to ``substitute``, although they are not lost."""
    if substitute.is_metered:
        return []
    has_stepped_in = is_recovered and len(members) == 1 and kept[0].is_hidden
    if has_stepped_in and not substitute.is_hidden:
        return list(members)
    return [seat.site for seat in kept if seat.is_metered and seat.is_hidden >= substitute.is_hidden]


def choose_standbys(
    job: JobId, seats: Sequence[CommitteeCandidate], alive: Container[SiteId]
) -> list[CommitteeCandidate]:
    """The living ``seats`` that copy the state of a committee of one; a single metered one if all are metered."""
    unmetered = [seat for seat in seats if not seat.is_metered]
    living = [seat for seat in unmetered or seats if seat.site in alive]
    living.sort(key=lambda seat: (seat.is_outdated, *_preference(job, seat)))
    return living[: STANDBYS if unmetered else 1]


def _preference(job: JobId, seat: CommitteeCandidate) -> tuple[int, bytes]:
    steadiness = STEADINESS.get(seat.tier, len(STEADINESS))
    return steadiness, sha256(b"atoll seat\0" + job.encode() + b"\0" + seat.site).digest()


def _spread(job: JobId, seats: Sequence[CommitteeCandidate]) -> list[CommitteeCandidate]:
    """All seats, ordered so that every prefix is spread evenly over as many regions as possible."""
    taken: dict[str, int] = defaultdict(int)
    rounds: list[tuple[int, tuple[int, bytes], CommitteeCandidate]] = []
    for seat in sorted(seats, key=lambda candidate: _preference(job, candidate)):
        rounds.append((taken[seat.region], _preference(job, seat), seat))
        taken[seat.region] += 1
    return [seat for *_, seat in sorted(rounds, key=lambda entry: entry[:2])]


def _largest_domain(seats: Sequence[CommitteeCandidate]) -> int:
    held: dict[str, int] = defaultdict(int)
    for seat in seats:
        held[seat.region] += 1
    return max(held.values())
