"""Metrics of a job's parameters: what each site reports of its hold-out, and what that gives for all sites.

The built-in metrics are pooled: they come from the sum of the sites' counts. Of the numbers that the job's code
reports only the mean over sites is known. Some sites lack one, for example an AUC where the hold-out has a single
class. Each mean is therefore over the sites that report it.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import isfinite, nan
from typing import Any

from agent.foundation.frozen_struct import Struct
from agent.logic.federation.state.job_register_transitions import Contributions, Metrics
from agent.logic.training.built_in_metrics import CountsPool
from agent.logic.training.code_report_filter import METRICS_MAX
from agent.logic.training.trainer_messages import EvaluateReply
from agent.wire.mesh_calls import MetricCounts, NoticeReply, Offer

NOT_MEASURED = ("holdout", "chance", "train_s", "sites")
"""Reported values that are not metrics: samples held out, accuracy of guesses, training time, and sites in a mean."""


class RoundMetrics(Struct):
    """Totals and metrics of the updates that a round counted."""

    participants: int
    samples: int
    loss: float | None
    """Mean of the losses that its updates report, weighted by their samples; None if unreported."""
    metrics: Metrics
    """Metrics of the parameters that the round started from, over all hold-outs; empty if none was reported."""
    is_pooled: bool = False
    """``metrics`` has the built-in ones."""

    @property
    def accuracy(self) -> float | None:
        """Accuracy of the parameters that the round started from, weighted by hold-out sizes; None if unreported."""
        return dict(self.metrics).get("accuracy")


def finite(metrics: Metrics) -> Metrics:
    """The metrics that are numbers: other sites refuse a message with NaN or infinity."""
    return tuple((name, number) for name, number in metrics if isfinite(number))


def measured(metrics: Metrics) -> dict[str, float]:
    """The job's own metrics, without what is reported beside them."""
    return {name: number for name, number in metrics if name not in NOT_MEASURED}


def metrics_of_round(content: Contributions, *, is_shared: bool = False) -> RoundMetrics:
    """Combine the metrics of a round's updates. Their spans show a shared dataset, unless the job only evaluates."""
    entries = ((entry.samples, dict(entry.metrics), bool(entry.round)) for entry in content.entries)
    return combine_metrics(
        entries, content.pooled, is_shared=is_shared or any(entry.spans for entry in content.entries)
    )


def pooled_counts(pool: CountsPool, reports: Mapping[Any, Offer | NoticeReply | EvaluateReply]) -> MetricCounts | None:
    """Add the counts of the sites that report metrics; None if one has none, because its version is older."""
    return pool.total({site: report.counts for site, report in reports.items() if measured(report.metrics)})


def combine_metrics(
    entries: Iterable[tuple[int, Mapping[str, float], bool]], pooled: Metrics = (), *, is_shared: bool = False
) -> RoundMetrics:
    """Combine the metrics of a round's updates, each weighted by the samples that its site holds out.

    A region counts with all of its hold-outs, also for a metric that some of its sites lack.

    Args:
        entries: for each update its samples, the metrics that its site reports, and whether it was late. The
            metrics of a late one are those of older parameters.
        pooled: the built-in metrics, which replace the means of the same names. After a secure sum they are all
            metrics, with ``holdout``, and the entries have none.
        is_shared: all sites hold out the same samples, so that more sites are no further evidence.
    """
    sums: dict[str, _Sum] = defaultdict(_Sum)
    chance = _Sum()
    participants = samples = with_loss = 0
    loss_sum = holdout = 0.0
    for trained_on, metrics, is_late in entries:
        participants += 1
        samples += trained_on
        if isfinite(loss := metrics.get("loss", nan)):
            loss_sum += loss * trained_on
            with_loss += trained_on
        weight = metrics.get("holdout", 0.0)
        if is_late or not isfinite(weight) or weight <= 0:
            continue
        known = [(n, m) for n, m in metrics.items() if n not in NOT_MEASURED and isfinite(m)]
        for name, number in known:
            sums[name].add(number, weight)
        if known:
            holdout = max(holdout, weight) if is_shared else holdout + weight
        if isfinite(metrics.get("accuracy", nan)):
            chance.add(metrics.get("chance", nan), weight)  # NaN: older versions do not report it
    # Sites may report different names; keep those that most sites report.
    own = [name for name in sums if name not in dict(pooled)]
    named = sorted(own, key=lambda name: -sums[name].sites)[:METRICS_MAX]
    found = pooled + finite(tuple((name, total.mean) for name, total in sums.items() if name in named))
    is_summed = "holdout" in dict(pooled)
    if found and not is_summed:
        beside = (("holdout", holdout), ("chance", chance.mean if chance.sites else nan))
        found += finite(beside)
    mean_loss = loss_sum / with_loss if with_loss else dict(pooled).get("loss") if is_summed else None
    return RoundMetrics(participants, samples, mean_loss, found, bool(pooled))


@dataclass(slots=True)
class _Sum:
    """A metric's weighted sum over sites."""

    total: float = 0.0
    weight: float = 0.0
    sites: int = 0

    def add(self, number: float, weight: float) -> None:
        self.total += number * weight
        self.weight += weight
        self.sites += 1

    @property
    def mean(self) -> float:
        return self.total / self.weight
