"""A lower bound on epsilon from one run, in which each canary row was put in or left out by the toss of a coin.

Source: Steinke, Nasr and Jagielski 2023, "Privacy Auditing with One (1) Training Run", Algorithm 1 and Corollary 5.4.
"""

import numpy as np
from scipy.optimize import brentq
from scipy.special import expit
from scipy.stats import binom

ERROR_CHANCE = 0.05
"""At most so often does the bound exceed the true epsilon."""


def audited_epsilon(scores: np.ndarray, is_in: np.ndarray, delta: float) -> float:
    """Guess that the quarter with the highest scores was in and that with the lowest was not."""
    order, each = np.argsort(scores), len(scores) // 4
    right = is_in[order[-each:]].sum() + (~is_in[order[:each]]).sum()
    return lower_bound(len(scores), 2 * each, int(right), delta)


def lower_bound(canaries: int, guesses: int, right: int, delta: float) -> float:
    """The largest epsilon that so many right guesses refute."""

    def excess(epsilon: float) -> float:
        correct, fewer = binom(guesses, expit(epsilon)), np.arange(1, canaries + 1)
        near = (correct.pmf(right - fewer).cumsum() / fewer).max()
        return correct.sf(right - 1) + 2 * canaries * delta * near - ERROR_CHANCE

    return 0.0 if excess(0.0) >= 0 else brentq(excess, 0.0, 30.0)
