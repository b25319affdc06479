"""Renyi accounting of the Gaussian mechanism with Poisson sampling.

A *curve* bounds the Renyi divergence at each of ``ORDERS``. The curves of steps, rounds and jobs add up, and their sum
is converted to epsilon only at the end. *Noise* is the deviation of the noise, divided by the sensitivity.

Sources: Mironov, Talwar and Zhang 2019 (whole orders); Canonne, Kamath and Steinke 2020 (conversion to epsilon).
"""

from functools import lru_cache
from math import ceil, exp, fsum, lgamma, log, log1p, sqrt
from typing import Final

from agent.foundation.errors import UsageError

Curve = tuple[float, ...]

ORDERS: Final = (*range(2, 65), 80, 96, 128, 192, 256, 512)
"""Ledgers store a number for each, so they never change. The highest serves an epsilon of about 0.02."""
NOTHING: Final[Curve] = (0.0,) * len(ORDERS)
NOISE_MIN, NOISE_MAX = 0.05, 1e10
"""With less noise than the minimum, one step costs an epsilon of hundreds. The maximum is enough for the longest job.
"""
PRECISION: Final = 1.0005
"""``noise_for`` finds the least noise up to this factor."""
CACHED_MAX: Final = 256
"""A job asks for the same few curves in every round."""

_LOG_FACTORIALS = tuple(lgamma(number + 1) for number in range(ORDERS[-1] + 1))


@lru_cache(maxsize=CACHED_MAX)
def gaussian(noise: float, rate: float = 1.0, steps: int = 1) -> Curve:
    """The cost of ``steps`` noisy sums, in each of which a row takes part with probability ``rate``."""
    if not (noise > 0 and 0 < rate <= 1 and steps >= 0):
        raise ValueError(f"no mechanism has noise {noise}, rate {rate} and {steps} steps")
    return tuple(steps * _one_step(order, noise, rate) for order in ORDERS)


def _one_step(order: int, noise: float, rate: float) -> float:
    scale = 1 / (2 * noise**2)
    if rate == 1:
        return order * scale
    taken, left, factorials = log(rate), log1p(-rate), _LOG_FACTORIALS
    terms = [
        factorials[order] - factorials[k] - factorials[order - k] + k * taken + (order - k) * left + (k * k - k) * scale
        for k in range(order + 1)
    ]
    most = max(terms)
    return max(0.0, most + log(fsum(exp(term - most) for term in terms))) / (order - 1)


def add(*curves: Curve) -> Curve:
    """The cost of all these releases together."""
    return tuple(map(fsum, zip(NOTHING, *curves, strict=True)))


def times(curve: Curve, count: float) -> Curve:
    """The cost of ``count`` releases that each cost ``curve``."""
    return tuple(cost * count for cost in curve)


def epsilon_of(curve: Curve, delta: float) -> float:
    """The least epsilon that ``curve`` proves at this ``delta``."""
    if not any(curve):
        return 0.0
    bounds = (
        cost + log1p(-1 / order) - log(delta * order) / (order - 1) for order, cost in zip(ORDERS, curve, strict=True)
    )
    return float(max(0.0, min(bounds)))


def least_epsilon(delta: float) -> float:
    """The lowest epsilon, in hundredths, that any job can have: the highest order bounds what can be proved."""
    return ceil(100 * epsilon_of(gaussian(NOISE_MAX), delta) + 0.1) / 100


@lru_cache(maxsize=CACHED_MAX)
def noise_for(epsilon: float, delta: float, rate: float = 1.0, steps: int = 1, beside: Curve = NOTHING) -> float:
    """The least noise with which ``gaussian(noise, rate, steps)`` and ``beside`` together stay within ``epsilon``.

    With a ``rate`` below 1 it takes some 30 ms.

    Raises:
        UsageError: no noise is enough.
    """

    def is_enough(noise: float) -> bool:
        return epsilon_of(add(gaussian.__wrapped__(noise, rate, steps), beside), delta) <= epsilon

    low, high = NOISE_MIN, NOISE_MAX
    # Without sampling the cost is never rounded to nothing, which would pass for any epsilon.
    if epsilon_of(add(gaussian(high, 1.0, steps), beside), delta) > epsilon:
        raise UsageError(
            f"no noise is enough for epsilon {epsilon:g} at delta {delta:g}", mend="raise epsilon or delta"
        )
    while high / low > PRECISION:
        middle = sqrt(low * high)
        low, high = (low, middle) if is_enough(middle) else (middle, high)
    return high
