"""The result of a rule that other sites have computed, each for a range of blocks."""

from collections.abc import Sequence

import numpy as np

from agent.foundation.errors import Malformed
from agent.wire.catalog_documents import Job
from agent.wire.limits import CHUNK_BYTES
from agent.workers.aggregation.parameter_files import Floats, Parameters, head_of, name_at, not_finite
from agent.workers.aggregation.rule import Buffers, Rule
from agent.workers.aggregation.updates import Updates


class JoinedRanges(Rule):
    """Stands in for the job's rule at the site that joins the ranges, which has no updates."""

    def __init__(self, like: Parameters, job: Job, ranges: Sequence[memoryview]) -> None:
        """``ranges``: the parts of the mean's file in order, cut at block borders.

        Raises:
            Malformed: together they do not have the layout of ``like``.
        """
        super().__init__(Updates(like=like), job)
        head, size = head_of(like)
        given = sum(len(span) for span in ranges)
        if given != len(head) + size or any(len(span) % CHUNK_BYTES for span in ranges[:-1]):
            raise Malformed(f"ranges of {given} bytes", why=f"they make a mean of {len(head) + size}")
        self._head, self._blocks = (
            len(head),
            [span[at : at + CHUNK_BYTES] for span in ranges for at in range(0, len(span), CHUNK_BYTES)],
        )
        found = b"".join(bytes(self._blocks[n]) for n in range(-(-len(head) // CHUNK_BYTES)))
        if found[: len(head)] != head:
            raise Malformed("the first range has another head")

    def aggregate(self, at: slice, out: Floats, buffers: Buffers) -> None:  # noqa: ARG002 - as every rule
        """Copy the values ``at`` (a block) to ``out``.

        Raises:
            Malformed: NaN or infinity.
        """
        block = self._blocks[(self._head + 4 * at.start) // CHUNK_BYTES]
        values = np.frombuffer(block[len(block) - 4 * (at.stop - at.start) :], "<f4")
        if not np.isfinite(values).all():
            raise not_finite(name_at(self.updates.like, at.start))
        out[:] = values
