"""Checks what a job's ``evaluate`` returns, so that its author is told what is wrong."""

import math
from collections.abc import Mapping

from agent.training.code_bundle import WORD_CHARS_MAX
from agent.training.code_report_filter import METRICS_MAX, NO_METRICS
from agent.training.trainer_messages import AttemptFailed, Metrics

EXAMPLE = 'return a dict of numbers from evaluate, such as {"auc": 0.9}'


def numbers(found: object) -> Metrics:
    """Return names and numbers; those that are not finite, as the AUC of a single class, are left out.

    Raises:
        AttemptFailed: ``found`` is not a dict of a few names and numbers.
    """
    if not isinstance(found, Mapping):
        raise _refused(f"evaluate returns {_kind(found)}")
    if len(found) > METRICS_MAX:
        raise _refused(f"evaluate returns {len(found)} metrics; {METRICS_MAX} are allowed")
    metrics = []
    for name, value in found.items():
        if not isinstance(name, str) or not 0 < len(name) <= WORD_CHARS_MAX:
            raise _refused(
                f"{name!r} is not a valid name for a metric: it needs 1 to {WORD_CHARS_MAX} letters"
            )
        try:
            number = float(value)
        except (TypeError, ValueError, RuntimeError, OverflowError):
            raise _refused(
                f"evaluate returns {_kind(value)} as {name!r}, and not a number"
            ) from None
        if math.isfinite(number):
            metrics.append((name, number))
    return tuple(metrics)


def _kind(value: object) -> str:
    return "nothing" if value is None else f"a value of type {type(value).__name__}"


def _refused(what: str) -> AttemptFailed:
    return AttemptFailed(what, mend=EXAMPLE, summary=NO_METRICS)
