"""The order in which sites claim a job, so that normally only one proposes at a time.

The order is a hint: sites may disagree on it (their views of members differ), and the register still lets
one claim win. Weighted rendezvous hashing (Thaler and Ravishankar 1998; weights by -w / ln(h), Schindelhauer
and Schomaker 2005) gives each site its own place for each (job, epoch). Stronger sites come first more often, and
if a site leaves, the order of the others stays.
"""

import math
from collections.abc import Sequence
from hashlib import sha256

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import JobId, SiteId

TURN_ROUND_TRIPS = 1.5
"""The other members see a claim after half a round trip, and then wait for it; the rest covers uneven starts."""
TURN_MIN_S = 0.3
"""Shortest turn: it covers commits to slow flash, and sites that notice a death at slightly different times."""
RANKS_ONE_BY_ONE = 8
"""About this many candidates get a turn each. After that, the sites per turn double every this many turns."""


class Candidate(Struct):
    """A site that may aggregate; ``capacity`` is its record's weight, > 0 if it takes work."""

    site: SiteId
    capacity: float


def claim_order(job: JobId, epoch: int, candidates: Sequence[Candidate]) -> list[SiteId]:
    """The candidates in the order in which they should claim ``epoch`` of ``job``.

    Args:
        job: the job that needs an aggregator.
        epoch: the epoch that would be claimed; a new one reshuffles, so a site that failed once is
            not first again by its hash alone.
        candidates: sites believed alive, each once. Those without capacity come last, not never.

    Returns:
        Every candidate's site; the same for every caller with the same arguments in any order.
    """
    return [candidate.site for candidate in sorted(candidates, key=lambda candidate: _place(job, epoch, candidate))]


def _place(job: JobId, epoch: int, candidate: Candidate) -> tuple[float, bytes]:
    digest = sha256(b"atoll claim\0" + job.encode() + b"\0" + epoch.to_bytes(8, "big") + candidate.site).digest()
    # 53 bits and a half step keep h strictly between 0 and 1, where the logarithm is finite.
    h = ((int.from_bytes(digest[:8], "big") >> 11) + 0.5) / 2**53
    wait = -math.log(h) / candidate.capacity if candidate.capacity > 0 else math.inf
    return wait, digest


def turn_s(rtt_s: float) -> float:
    """Time between the claims of two candidates; ``rtt_s``: how long a majority of the committee takes to answer."""
    return max(TURN_ROUND_TRIPS * rtt_s, TURN_MIN_S)


def turns_before(rank: int) -> float:
    """Turns that the candidate at ``rank`` (0 = first) among the sites outside the committee waits.

    It grows with the logarithm of the rank and has no ceiling, so no two sites wait equally long, and the last of
    10,000 still claims within a hundred turns if it is the only one that can.
    """
    return RANKS_ONE_BY_ONE * math.log2(1 + rank / RANKS_ONE_BY_ONE)
