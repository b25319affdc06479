"""What the answers that a site has given have lost against those of its first model, and what follows from that.

A loss is measured in points of a year: to be 3 points behind for a month costs a quarter of a point.
"""

from collections.abc import Mapping
from itertools import pairwise
from typing import Final, NamedTuple

from agent.learning.metrics import Totals, added, is_error, value

YEAR_DAYS: Final = 365
GAP_DAYS_MAX: Final = 7
"""A day with labels stands for the days up to the next one, but not for a whole season in which a site was closed."""
CREDIT_BUDGETS_MAX: Final = 2
"""Earlier gains pay for later losses only up to so many budgets, so that a good year cannot hide a bad one."""
OWN_SHARE: Final = 0.25
"""Of the budget, which a version must lose itself before it is left. It must not go for its predecessors' losses."""
POINTS_MAX: Final = 1e6
"""The loss against a first model that has no error at all."""


class Day(NamedTuple):
    """The totals of one day's labelled requests."""

    served: Totals
    first: Totals


class Balance(NamedTuple):
    """The state of an account."""

    gain: float
    """The points by which all served answers are better than the first model's."""
    loss: float
    """What counts against the budget, in points of a year."""
    is_spent: bool
    must_return: bool


def strike_balance(metric: str, days: Mapping[int, Day], switched_on: int, budget: float) -> Balance:
    """Return the balance of these days, which are numbered. The served version has answered since ``switched_on``."""
    numbers = sorted(days)
    years = (1 + sum(min(GAP_DAYS_MAX, later - earlier) for earlier, later in pairwise(numbers))) / YEAR_DAYS
    # A period is judged by its effect on the metric of all days, because a few days may lack a rare class.
    totals = added(day.first for day in days.values())
    first = value(metric, totals)
    gain = worst_loss = own_loss = 0.0
    for number in reversed(numbers):
        day = days[number]
        for key in day.served.keys() | day.first.keys():
            totals[key] = totals.get(key, 0) + (day.served.get(key, 0) - day.first.get(key, 0))
        gain = _gain_points(metric, totals, first)
        worst_loss = max(worst_loss, -gain * years)
        if number >= switched_on:
            own_loss = worst_loss
    loss = max(0.0, -gain * years, worst_loss - CREDIT_BUDGETS_MAX * budget)
    is_spent = loss >= budget
    return Balance(gain, loss, is_spent, must_return=is_spent and own_loss >= OWN_SHARE * budget)


def _gain_points(metric: str, totals: Totals, first: float | None) -> float:
    """A point is a hundredth of the metric, or for numbers of the first model's error."""
    served = value(metric, {key: max(0.0, amount) for key, amount in totals.items()})  # rounding may leave -1e-13
    if served is None or first is None or served == first:
        return 0.0
    if not is_error(metric):
        return 100 * (served - first)
    return max(-POINTS_MAX, 100 * (first - served) / first) if first else -POINTS_MAX
