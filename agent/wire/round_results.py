"""What travels instead of a round's parameters in a job with ``result_bits``."""

from typing import Annotated

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest
from agent.wire.catalog_documents import RANGES_MAX, BlobDigest
from agent.wire.membership_records import Counter, Site
from agent.wire.messagepack_codec import AtMost


class ResultRange(Struct):
    """A part of a round's quantized mean change."""

    digest: BlobDigest
    site: Site
    """The site that has made it."""


class RoundResult(Struct):
    """All that a site needs to compute a round's parameters, and the digests to verify them."""

    round: Counter
    base: BlobDigest
    """The parameters that the round started from."""
    base_state: BlobDigest | None
    """The state of the outer optimizer before the round; None in the first, or without one."""
    ranges: Annotated[tuple[ResultRange, ...], AtMost(RANGES_MAX)]
    """In the order of the parameters."""
    parameters: BlobDigest | None = None
    """None while the aggregator is still computing them itself."""
    state: BlobDigest | None = None
    """The state of the outer optimizer after the round."""

    @property
    def before(self) -> tuple[Digest, ...]:
        """The blobs that the ranges are applied to."""
        return tuple(blob for blob in (self.base, self.base_state) if blob is not None)

    @property
    def after(self) -> tuple[Digest, ...]:
        """The blobs that this gives; empty while they are not known."""
        return tuple(blob for blob in (self.parameters, self.state) if blob is not None)
