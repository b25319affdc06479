"""FedAdam: m = b m + (1 - b) d; v = b2 v + (1 - b2) d^2; the parameters move along m / (sqrt(v) + t).

b2 is the job's ``outer_second`` and t its ``outer_floor``; at first v is t^2. For the other letters, see
``outer_optimizer``.

Source: Reddi et al. 2021, Algorithm 2.
"""

import numpy as np

from agent.wire.catalog_documents import Job
from agent.workers.aggregation.outer_optimizer import MOMENTUM, OuterOptimizer, State
from agent.workers.aggregation.parameter_files import Floats

SECOND = "second/"


class Adam(OuterOptimizer):
    """Divides each parameter's step by its usual length."""

    @classmethod
    def first_state(cls, job: Job) -> dict[str, np.float32]:
        """See ``OuterOptimizer``."""
        floor = np.float32(job.outer_floor)
        return super().first_state(job) | {SECOND: floor * floor}

    def direction(self, step: Floats, state: State) -> Floats:
        """See ``OuterOptimizer``."""
        keep = np.float32(self.job.outer_momentum)
        state[MOMENTUM] = state[MOMENTUM] * keep + (np.float32(1) - keep) * step
        state[SECOND] = self.second_moment(state[SECOND], step * step)
        root: Floats = np.sqrt(state[SECOND])
        return state[MOMENTUM] / (root + np.float32(self.job.outer_floor))

    def second_moment(self, before: Floats, square: Floats) -> Floats:
        """Return v after a step with this square."""
        keep = np.float32(self.job.outer_second)
        return before * keep + (np.float32(1) - keep) * square


RULE = Adam
