"""The weighted mean with float32 sums.

It is several times as fast as ``mean``, but reproducible only if the updates are added in the same order, which is that
of their digests.
"""

import numpy as np

from agent.workers.aggregation.parameter_files import VALUE_MAX, Floats
from agent.workers.aggregation.rule import Buffers, Rule


class FloatMean(Rule):
    """FedAvg in float32."""

    def aggregate(self, at: slice, out: Floats, buffers: Buffers) -> None:
        """See ``Rule``."""
        updates, share = self.updates, buffers.share[: out.size]
        out[:] = 0
        # Process the whole block in each step: the threads compete for the interpreter lock.
        for weight, block in zip(updates.weights, updates.block(at), strict=True):
            np.multiply(block, np.float32(weight / updates.weight), out=share)
            np.add(out, share, out=out)
        # Rounding may exceed the limit slightly.
        if not float(np.abs(out).max()) <= 2 * VALUE_MAX:
            raise updates.not_finite(at)


RULE = FloatMean
