"""The trimmed mean after nearest-neighbour mixing.

With f bad sites among n, each update is replaced by the mean of the n - f nearest. That brings honest updates together
even if their data differ, so the f lowest and f highest values of each parameter can be left out at little cost.

Source: Allouah et al. 2023, "Fixing by Mixing: A Recipe for Optimal Byzantine ML under Heterogeneity".
"""

import numpy as np

from agent.wire.catalog_documents import Job
from agent.workers.aggregation.robust_rule import Reals, RobustRule
from agent.workers.aggregation.updates import Updates


class Trimmed(RobustRule):
    """Holds against ``Job.bad_sites_max`` bad sites, or else a third."""

    def __init__(self, updates: Updates, job: Job) -> None:
        """See ``RobustRule``."""
        super().__init__(updates, job)
        nearest = np.argsort(self.distances, axis=1, kind="stable")[:, : self.count - self.cut]
        # Many updates have the same neighbours.
        self._groups, places = np.unique(np.sort(nearest, axis=1), axis=0, return_inverse=True)
        self._group_of = places.reshape(-1)

    @property
    def cut(self) -> int:
        """See ``RobustRule``."""
        return min(self.job.bad_sites_max or self.count // 3, super().cut)

    def mixed(self, values: Reals) -> Reals:
        """See ``RobustRule``."""
        sums = np.zeros((len(self._groups), values.shape[1]))
        for members in self._groups.T:
            sums += values[members]
        sums /= self._groups.shape[1]
        return sums[self._group_of]


RULE = Trimmed
