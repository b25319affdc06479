"""Calls of a secure sum (``agent.features.privacy.logic.rounds.sum_collection``).

Keys, masked vectors and shares are opaque here.
"""

from dataclasses import dataclass
from itertools import pairwise
from typing import Annotated, Final

from agent.foundation.frozen_struct import Struct
from agent.wire.catalog_documents import RANGES_MAX, SUM_SITES_MAX, BlobDigest
from agent.wire.membership_records import Counter, Site
from agent.wire.messagepack_codec import AtMost, Length, Range, omitted

KEY_BYTES_MAX: Final = 1024
"""Room for a public key, and the names of sixteen metrics."""
SHARES_BYTES_MAX: Final = 64 * SUM_SITES_MAX**2
"""Room for a share of each seed of each site."""

SumName = Annotated[str, AtMost(80)]
Signature = Annotated[bytes, Length(64)]
Survivors = Annotated[tuple[Site, ...], AtMost(SUM_SITES_MAX)]
"""The sites of a cohort whose vectors are in the sum, in the order of their ids."""


class SumKey(Struct):
    """A site's public key for one vector."""

    site: Site
    key: Annotated[bytes, AtMost(KEY_BYTES_MAX)]
    """Also says how the vector is laid out."""
    weight: Annotated[int, Range(1, 2**40)]
    signature: Signature
    """A signature with the site's certified key, over these fields and the name, round and base of the sum."""


@dataclass(frozen=True, slots=True)
class SumCohort:
    """The sites that mask their vectors against each other, and the terms of their sum."""

    name: SumName
    """The job, or whatever else the sum is for."""
    round: Counter
    base: BlobDigest
    """What the vectors were computed from: in a job, the round's parameters."""
    colluders: Annotated[int, Range(1, SUM_SITES_MAX)]
    sites_min: Annotated[int, Range(1, 10_000)]
    keys: Annotated[tuple[SumKey, ...], AtMost(SUM_SITES_MAX)]
    """In the order of the sites' ids."""

    def __post_init__(self) -> None:
        """Refuse a site that is listed twice, as it would count twice."""
        if any(site >= other for site, other in pairwise(self.sites)):
            raise ValueError("the sites are not in the order of their ids")

    @property
    def sites(self) -> tuple[Site, ...]:
        """The sites of ``keys``."""
        return tuple(key.site for key in self.keys)

    @property
    def threshold(self) -> int:
        """Signatures and shares that open the sum. Any two groups of this many sites have an honest site in common."""
        return (len(self.keys) + self.colluders) // 2 + 1

    @property
    def survivors_min(self) -> int:
        """Fewest vectors in the sum; at least two of them then come from honest sites."""
        return max(self.threshold, self.colluders + 2, self.sites_min)


class MaskRequest(Struct):
    """Asks a site of the cohort to mask its vector. The reply comes when it is done; a repeated call gets the same."""

    job: SumName
    cohort: SumCohort


class MaskedVector(Struct):
    """The blobs of a masked vector; the caller fetches them."""

    envelope: BlobDigest
    """Masked values that are too wide for ``parts``, and the sealed shares for all sites."""
    parts: Annotated[tuple[BlobDigest, ...], AtMost(RANGES_MAX)]
    """Empty if only metrics are summed."""
    survivors_min: Annotated[int, Range(0, SUM_SITES_MAX)] = omitted(0)
    """The site signs no fewer survivors; 0: as the cohort says. Older aggregators ignore it."""


class SignatureRequest(Struct):
    """Asks a site of the cohort to sign that these are the survivors; it does so for one set only."""

    job: SumName
    cohort: SumCohort
    survivors: Survivors
    tally: BlobDigest
    """The survivors' envelopes, added up; the receiver fetches it."""


class SurvivorsSigned(Struct):
    """A site's signature of a cohort and its survivors."""

    site: Site
    signature: Signature


class SharesRequest(Struct):
    """Asks a site of the cohort for the shares that unmask the sum of these survivors."""

    job: SumName
    cohort: SumCohort
    survivors: Survivors
    tally: BlobDigest
    signatures: Annotated[tuple[SurvivorsSigned, ...], AtMost(SUM_SITES_MAX)]


class SharesReleased(Struct):
    """A site's shares of the survivors' own seeds, and of their seeds with dropouts."""

    shares: Annotated[bytes, AtMost(SHARES_BYTES_MAX)]


class SumRefused(Struct):
    """The site will never do this; after ``Declined`` it may be asked again."""

    reason: Annotated[str, AtMost(200)]
    spent: Counter = 0
    """If the site refuses because it may have been in another sum: the last round in which that may have happened."""


SumCall = MaskRequest | SignatureRequest | SharesRequest
SumReply = MaskedVector | SurvivorsSigned | SharesReleased | SumRefused
