"""What a site stores of a job's secure sums. A program that runs none leaves these rows as they are."""

from typing import Annotated

from agent.foundation.frozen_struct import Struct
from agent.wire.catalog_documents import BlobDigest
from agent.wire.membership_records import Counter
from agent.wire.messagepack_codec import AtMost, omitted
from agent.wire.secure_sum_messages import KEY_BYTES_MAX, Survivors

Key = Annotated[bytes, AtMost(KEY_BYTES_MAX)]
ShortHash = Annotated[bytes, AtMost(16)]

BASES_MAX = 256
"""The number of sums whose parameters a site remembers. A recovery goes back only a few rounds, because older
parameters are deleted.
"""
SUM_KEY = "secure_sum "
"""Start of the key of the ``meta`` row with a job's ``StoredSums``; the job's id follows."""
FORGOTTEN_SUMS = (
    "the site was restored, copied or set up anew since the job was submitted, and could join a secure sum twice;"
    " submit the job again"
)
OTHER_TERMS = "the job was signed twice, and the sites run it with different job specs; submit it again"


class OwnVector(Struct):
    """A vector that this site keeps for a sum."""

    round: Counter
    base: BlobDigest
    key: Key
    weight: Counter


class JoinedCohort(Struct):
    """The last cohort that this site has joined."""

    round: Counter
    cohort: Annotated[bytes, AtMost(32)]
    """The cohort's hash; empty once this site has left the cohort."""
    key: Key
    survivors: Survivors = ()
    """The set of survivors that this site has signed."""
    may_mask: bool = False
    """Whether this site has checked the signatures of all keys."""
    survivors_min: Counter = omitted(0)
    """The fewest survivors that this site accepts, if that is more than the cohort requires."""


class UsedBase(Struct):
    """Parameters for which this site has joined a cohort."""

    base: ShortHash
    recoveries: Counter
    """How often the job's register had been recovered when this site joined."""
    survivors: ShortHash = b""
    """The hash of the set of survivors that this site has signed; empty if it has signed none."""


class SumMemory(Struct):
    """What a site must not forget."""

    vector: OwnVector | None = None
    pledge: JoinedCohort | None = None
    used: Annotated[tuple[UsedBase, ...], AtMost(BASES_MAX)] = omitted(())


class StoredSums(Struct):
    """What this site's database holds of a job's sums."""

    memory: SumMemory
    boot_epoch: Counter
    """Of the process that wrote it."""
    was_barred: bool = False
    """That process knew already that the site had been restored or copied."""
