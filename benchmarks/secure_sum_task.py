"""The updates of one secure sum, the same for Atoll and for Flower."""

import numpy as np
from numpy.typing import NDArray

SITES, DROPOUTS = 16, 5
SURVIVORS = range(DROPOUTS, SITES)


def change_of(site: int, values: int) -> NDArray[np.float32]:
    return np.random.default_rng(site).standard_normal(values, np.float32) * np.float32(0.01)


def samples_of(site: int) -> int:
    return 200 + 37 * site


def error_of(mean: NDArray[np.floating]) -> float:
    """The largest difference from the survivors' weighted mean in float64."""
    total = sum(change_of(survivor, len(mean)).astype(float) * samples_of(survivor) for survivor in SURVIVORS)
    return float(np.abs(mean - total / sum(map(samples_of, SURVIVORS))).max())
