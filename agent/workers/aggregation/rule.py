"""The interface of aggregation rules, which turn a round's updates into its parameters.

All updates of a round have the same file layout, so a rule works block by block; a block is the part of the file in one
chunk (``CHUNK_BYTES``). Memory use depends neither on the number of updates nor on the model's size. Threads, or other
sites, can compute separate ranges of blocks.

A rule may wrap another one and change its result, as the outer optimizers do.
"""

from abc import ABC, abstractmethod

import numpy as np

from agent.wire.catalog_documents import Job
from agent.wire.limits import CHUNK_BYTES
from agent.workers.aggregation.parameter_files import Floats
from agent.workers.aggregation.updates import Updates

BLOCK_VALUES = CHUNK_BYTES // 4
"""Values in a block: 256 KiB of each update, which fit into the second-level cache with their sum."""


class Buffers:
    """Scratch memory of one thread, each as long as a block: 2.0 MiB."""

    def __init__(self) -> None:
        self.real = np.empty(BLOCK_VALUES, np.float64)
        self.integers = np.empty(BLOCK_VALUES, np.int64)
        self.total = np.empty(BLOCK_VALUES, np.int64)
        self.share = np.empty(BLOCK_VALUES, np.float32)
        self.result = np.empty(BLOCK_VALUES, np.float32)
        self.change: Floats = np.empty(0, np.float32)
        """For a rule that keeps a block's change from ``aggregate`` until ``step``."""


class Rule(ABC):
    """One round under one rule; created when all updates are there."""

    def __init__(self, updates: Updates, job: Job) -> None:
        """``job`` has the rule's settings."""
        self.updates, self.job = updates, job

    @property
    def outliers(self) -> tuple[int, ...]:
        """Indices of the updates that are far from most others, if the rule compares them."""
        return ()

    @abstractmethod
    def aggregate(self, at: slice, out: Floats, buffers: Buffers) -> None:
        """Write the result for the values ``at`` (a block) to ``out``.

        Several threads call this at once, for blocks in any order. Every machine must compute the same bytes, because
        an aggregator's successor computes the round again.

        Raises:
            InvalidUpdates: the round is computed again without these (``Updates.not_finite``, ``Updates.blame``).
            Malformed: the round has no result.
        """

    def step(self, mean: Floats, base: Floats, buffers: Buffers) -> Floats:  # noqa: ARG002 - for subclasses
        """Return the change from ``base`` to the block ``mean``, which ``aggregate`` has just made with ``buffers``."""
        return mean - base
