"""Random numbers for differential privacy, from the operating system.

No seed decides them, so neither the job's author nor anyone with this site's disk can compute them again.
"""

import math
import os

import numpy as np
from numpy.typing import NDArray

BLOCK_VALUES = 1 << 15
"""Values that get their noise at a time; the work then stays in the processor's cache."""


def add_noise(values: NDArray[np.floating], deviation: float) -> None:
    """Add Gaussian noise to a row of values, in place.

    The sum has 64 bits before it is rounded to the values' type. Gaps between the numbers that a sampler can give
    would otherwise show in the last bits of a float32, and tell the value without noise (Mironov 2012).
    """
    assert values.ndim == 1, "a slice of it must be a view"
    for at in range(0, len(values), BLOCK_VALUES):
        block = values[at : at + BLOCK_VALUES]
        first, second = _uniform(2 * math.ceil(len(block) / 2)).reshape(2, -1)
        radius, angle = deviation * np.sqrt(-2 * np.log(first)), 2 * np.pi * second  # Box, Muller
        block += np.concatenate([radius * np.cos(angle), radius * np.sin(angle)])[: len(block)]


def poisson_sample(count: int, rate: float) -> NDArray[np.int64]:
    """Draw each of ``count`` rows with probability ``rate``, whatever happens to the others; return their numbers.

    The gaps between them are drawn, so that the work grows with the sample and not with ``count``.
    """
    if rate >= 1:
        return np.arange(count)
    rows = np.array([-1])
    while rows[-1] < count:
        gaps = np.log(_uniform(math.ceil(count * rate) + 1)) // math.log1p(-rate) + 1
        rows = np.concatenate([rows, rows[-1] + gaps.astype(np.int64).cumsum()])
    return rows[(rows >= 0) & (rows < count)]


def _uniform(count: int) -> NDArray[np.float64]:
    """Numbers between 0 and 1, both excluded, with 52 random bits."""
    return ((np.frombuffer(os.urandom(8 * count), np.uint64) >> 12) + 0.5) / 2**52
