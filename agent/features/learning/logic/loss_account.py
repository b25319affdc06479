"""What the answers that a site has given have lost against those of its first model, and what follows from that.

A loss is measured in points of a year: to be 3 points behind for a month costs a quarter of a point.
"""

from collections.abc import Mapping
from itertools import pairwise
from typing import Final, NamedTuple

from agent.features.learning.logic.metrics import Totals, added, is_error, value

YEAR_DAYS: Final = 365
GAP_DAYS_MAX: Final = 7
"""A day with labels stands for the days up to the next one, but not for a whole season in which a site was closed."""
NEAR_DAYS: Final = 3
"""A day and so many on each side of it are its week."""
WEEK_LABELS_MIN: Final = 25
"""A week with fewer labels weighs less than its days, because chance decides its metric."""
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

    @property
    def samples(self) -> float:
        """The number of its labelled requests, whatever their weights."""
        return self.served["samples"]

    @property
    def weight(self) -> float:
        """The sum of its samples' weights. A picture counts once, however many boxes it has."""
        return self.first.get("pictures") or self.first.get("labels", 0.0)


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
    spans = dict.fromkeys(numbers, 1) | {day: min(GAP_DAYS_MAX, later - day) for day, later in pairwise(numbers)}
    years = sum(spans.values()) / YEAR_DAYS
    days = {number: _weigh_by_time(number, days, spans) for number in numbers}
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


def _weigh_by_time(number: int, days: Mapping[int, Day], spans: Mapping[int, int]) -> Day:
    """Let each week count alike. Otherwise a loss would hardly show once fewer requests get labels."""
    week = [near for near in range(number - NEAR_DAYS, number + NEAR_DAYS + 1) if near in days]
    trust = min(1.0, sum(days[near].samples for near in week) / WEEK_LABELS_MIN)
    scale = trust * sum(spans[near] for near in week) / (sum(days[near].weight for near in week) or 1)
    return Day(*({key: scale * amount for key, amount in totals.items()} for totals in days[number]))


def _gain_points(metric: str, totals: Totals, first: float | None) -> float:
    """A point is a hundredth of the metric, or for numbers of the first model's error."""
    served = value(metric, {key: max(0.0, amount) for key, amount in totals.items()})  # rounding may leave -1e-13
    if served is None or first is None or served == first:
        return 0.0
    if not is_error(metric):
        return 100 * (served - first)
    return max(-POINTS_MAX, 100 * (first - served) / first) if first else -POINTS_MAX
