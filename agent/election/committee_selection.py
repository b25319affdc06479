"""Which sites hold a job's register: chosen once, pinned in the job, never recomputed from gossip.

Rule: no failure domain holds a majority, if that is possible. Regions are the domains (sites of one region
share an uplink, a circuit, a landlord); within a region the steadier tier comes first. A larger committee
survives more failures, so five sites are taken if no region then holds three, else three, else one.

Hidden sites fail together with their homes. They are taken only if there are no others, or as the third beside two.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256

from agent.election.unique_ballots import quorum_of
from agent.foundation.errors import UsageError
from agent.foundation.ids import JobId, SiteId
from agent.wire.catalog_documents import Region

SIZES = (5, 3)
"""The possible sizes of a committee.

Seven members would slow round trips and add disk commits, only to survive a third simultaneous loss. Two or four
members tolerate no more losses than one or three.
"""
STEADINESS = {"core": 0, "regional": 1, "edge": 2}
"""Lower is steadier: mains power, wired uplink, staff nearby."""

EVERY_REGION = "*"
REGIONS_MAX = 64
"""As ``Job.regions``: more would not fit a document of 32 KiB with their committees."""
REGION_COMMITTEE_MAX = 3
"""A region is one failure domain, however many sites it has: a larger committee would not survive more failures."""


@dataclass(frozen=True, slots=True)
class Seat:
    """A site that may hold registers; region and tier are from its certificate."""

    site: SiteId
    region: str
    tier: str
    is_hidden: bool = False
    """Others reach it through its homes only."""


def choose_committee(job: JobId, seats: Sequence[Seat], size_max: int = 5) -> tuple[SiteId, ...]:
    """Five, three or one of ``seats``; the same for every caller with the same seats in any order.

    Args:
        job: spreads the committees of different jobs over the sites.
        seats: live sites that may hold the job, each once; at least one.
        size_max: largest committee wanted.

    Returns:
        The committee, in a stable order without a meaning.
    """
    assert seats, "somebody must hold the register"
    ranked = _spread(job, [seat for seat in seats if not seat.is_hidden] or seats)
    if len(ranked) == min(SIZES) - 1:
        ranked += _spread(job, [seat for seat in seats if seat not in ranked])[:1]
    sizes = [size for size in SIZES if size <= min(size_max, len(ranked))]
    for size in sizes:
        if _largest_domain(ranked[:size]) < quorum_of(size):
            return tuple(seat.site for seat in ranked[:size])
    # Too few regions for that: the largest committee still survives the most single failures.
    return tuple(seat.site for seat in ranked[: sizes[0] if sizes else 1])


def choose_regions(job: JobId, wanted: Sequence[str], seats: Sequence[Seat]) -> tuple[Region, ...]:
    """The regions of a job, each with the committee that holds its register.

    Args:
        job: spreads the committees of different jobs over the sites.
        wanted: names of regions; ``*`` stands for every region with two sites.
        seats: live sites that may hold the job.

    Raises:
        UsageError: a region has no such site, ``*`` matches none, or there are more regions than a job may have.
    """
    by_name: dict[str, list[Seat]] = defaultdict(list)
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


def choose_substitute(job: JobId, kept: Sequence[Seat], seats: Sequence[Seat]) -> SiteId | None:
    """The best of ``seats`` to join ``kept``: not hidden and from another region if possible, then the steadiest."""
    regions = [seat.region for seat in kept]
    ranked = sorted(seats, key=lambda seat: (seat.is_hidden, regions.count(seat.region), *_preference(job, seat)))
    return ranked[0].site if ranked else None


def _preference(job: JobId, seat: Seat) -> tuple[int, bytes]:
    steadiness = STEADINESS.get(seat.tier, len(STEADINESS))
    return steadiness, sha256(b"atoll seat\0" + job.encode() + b"\0" + seat.site).digest()


def _spread(job: JobId, seats: Sequence[Seat]) -> list[Seat]:
    """All seats, ordered so that every prefix is spread evenly over as many regions as possible."""
    taken: dict[str, int] = defaultdict(int)
    rounds: list[tuple[int, tuple[int, bytes], Seat]] = []
    for seat in sorted(seats, key=lambda one: _preference(job, one)):
        rounds.append((taken[seat.region], _preference(job, seat), seat))
        taken[seat.region] += 1
    return [seat for *_, seat in sorted(rounds, key=lambda entry: entry[:2])]


def _largest_domain(seats: Sequence[Seat]) -> int:
    held: dict[str, int] = defaultdict(int)
    for seat in seats:
        held[seat.region] += 1
    return max(held.values())
