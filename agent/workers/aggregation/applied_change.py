"""The mean of a round as every site of a job with ``result_bits`` has it: the parameters plus a quantized change."""

import numpy as np

from agent.wire.catalog_documents import Job
from agent.workers.aggregation.parameter_files import VALUE_MAX, Floats, Stored, max_magnitude, name_at, not_finite
from agent.workers.aggregation.quantization import QuantizedValues
from agent.workers.aggregation.rule import Buffers, Rule
from agent.workers.aggregation.updates import Updates


class AppliedChange(Rule):
    """Stands in for the job's rule at a site that applies a round's result."""

    def __init__(self, base: Stored, job: Job, change: QuantizedValues) -> None:
        """``change``: of all values of ``base``."""
        super().__init__(Updates(base), job)
        self._change = change

    def aggregate(self, at: slice, out: Floats, buffers: Buffers) -> None:
        """See ``Rule``.

        Raises:
            Malformed: NaN, infinity or diverged values.
        """
        buffers.change = self._change.block(at)
        with np.errstate(over="ignore", invalid="ignore"):
            np.add(self.updates.base_block(at), buffers.change, out=out)
        if max_magnitude(out) == np.inf:
            first = at.start + int(np.argmax(~(np.abs(out) <= VALUE_MAX)))
            raise not_finite(name_at(self.updates.like, first))

    def step(self, mean: Floats, base: Floats, buffers: Buffers) -> Floats:  # noqa: ARG002 - as every rule
        """Return the change itself, whose low bits the mean has lost."""
        return buffers.change
