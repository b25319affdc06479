"""Divides a job's epsilon among its rounds and its metrics.

The trainer, the gate and the ledger all follow this plan.
"""

from math import ceil, log
from typing import Final

from agent.features.privacy.logic.budget.accountant import NOTHING, Curve, epsilon_of, gaussian, noise_for, times
from agent.logic.training.trainer_messages import Plan
from agent.wire.catalog_documents import Job

METRICS_SHARE: Final = 0.1
"""The metrics' share of the privacy cost of a job that trains. It raises the noise of training by some 5 %."""


def rounds_of(job: Job) -> int:
    """How many updates of a site the job's epsilon covers."""
    return job.privacy.rounds or job.rounds


def evaluations_of(job: Job) -> int:
    """How many evaluations the job's epsilon covers: one per round, and one of the result if the job trains."""
    return rounds_of(job) + (not job.evaluate_only)


def metrics_noise(job: Job) -> float:
    """Deviation of the noise on each count of an evaluation; 0 if no metrics leave the site.

    The job's code computes the counts, so only a job that trusts its code can say how much one row changes them.
    """
    privacy = job.privacy
    if privacy.unit != "record":
        return 0.0
    alone = noise_for(privacy.epsilon, privacy.delta, 1.0, evaluations_of(job))
    return alone if job.evaluate_only else float(alone / METRICS_SHARE**0.5)


def metrics_cost(job: Job) -> Curve:
    """What one evaluation costs."""
    return gaussian(noise) if (noise := metrics_noise(job)) else NOTHING


def plan_for(job: Job, rows: int) -> Plan:
    """The plan of a job with ``epsilon``, at a site with this many ``rows``, or persons, to train on.

    Raises:
        UsageError: no noise is enough for its epsilon.
    """
    privacy, rounds = job.privacy, rounds_of(job)
    if privacy.unit == "record" and job.evaluate_only:  # its update is the round's parameters
        return Plan(0.0, 0.0, 0, 0.0, NOTHING)
    rate, steps = 1.0, 1
    if privacy.unit == "record" and rows:
        rate, steps = min(1.0, job.batch / rows), job.epochs * ceil(rows / job.batch)
    beside = times(metrics_cost(job), evaluations_of(job))
    noise = noise_for(privacy.epsilon, privacy.delta, rate, rounds * steps, beside)
    # One record can turn a whole shard's or site's clipped change around. A site's own unit is only its absence.
    deviation = noise * privacy.clip * (2 if privacy.unit == "shard" else 1)
    of_record = noise / 2 if privacy.unit == "site" else noise
    return Plan(noise, rate, steps, deviation, gaussian(of_record, rate, steps))


def epsilon_max(job: Job, delta: float) -> float:
    """The most that the whole job costs a record at another ``delta``, however many rows a site has.

    Raises:
        UsageError: as ``plan_for``.
    """
    privacy = job.privacy
    if privacy.unit != "record":
        return epsilon_of(times(plan_for(job, 0).cost, rounds_of(job)), delta)
    # At one order, epsilon grows by this divided by (order - 1). Which order proves it depends on the rows.
    return privacy.epsilon + max(0.0, log(privacy.delta / delta))
