"""A job's plan keeps the job's promise, by Google's dp-accounting."""

from dataclasses import replace

import pytest
from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent, pld

from agent.features.privacy.logic.budget.accountant import epsilon_of, times
from agent.features.privacy.logic.budget.plan import metrics_noise, plan_for
from agent.logic.federation.state.region import regional
from agent.wire.catalog_documents import Job, Privacy, Region
from tests.unit.daemon.sites_for_outside import JOB


def private(epsilon: float, unit: str = "record", **keys: object) -> Job:
    keys = {"rounds": 4, "epochs": 1, "batch": 250, **keys}
    return replace(JOB, privacy=Privacy(epsilon=epsilon, unit=unit, clip=0.5), **keys)


def accountant() -> pld.PLDAccountant:
    return pld.PLDAccountant(value_discretization_interval=1e-3)


@pytest.mark.parametrize(("epsilon", "rows"), [(1, 7500), (3, 100), (8, 1001)])
def test_all_steps_and_evaluations_of_a_job_stay_within_its_epsilon(epsilon: float, rows: int) -> None:
    job = private(epsilon, epochs=2)
    plan = plan_for(job, rows)
    assert plan.steps * plan.rate * rows >= 2 * rows
    step = PoissonSampledDpEvent(plan.rate, GaussianDpEvent(plan.deviation / job.privacy.clip))
    theirs = accountant().compose(step, 4 * plan.steps)
    theirs.compose(GaussianDpEvent(metrics_noise(job)), 5)
    assert 0.8 * epsilon < theirs.get_epsilon(1e-5) <= epsilon


def test_a_job_that_only_evaluates_spends_everything_on_its_metrics() -> None:
    job = private(1, rounds=1, evaluate_only=True)
    theirs = accountant().compose(GaussianDpEvent(metrics_noise(job)))
    assert 0.8 < theirs.get_epsilon(1e-5) <= 1
    assert plan_for(job, 1000).steps == 0
    hostile = private(1, "shard", rounds=1, evaluate_only=True)  # its code may train all the same
    assert epsilon_of(plan_for(hostile, 1000).cost, 1e-5) > 0.9


@pytest.mark.parametrize(("unit", "sensitivity"), [("shard", 1.0), ("site", 0.5)])
def test_the_enforced_units_spend_everything_on_updates(unit: str, sensitivity: float) -> None:
    job = private(3, unit)
    plan = plan_for(job, 1)
    assert (plan, metrics_noise(job)) == (plan_for(job, 5000), 0)
    theirs = accountant().compose(GaussianDpEvent(plan.deviation / sensitivity), 4)
    assert 2.7 < theirs.get_epsilon(1e-5) <= 3
    # A record moves the clipped change by twice the clip in both.
    of_record = accountant().compose(GaussianDpEvent(plan.deviation / 1.0), 4).get_epsilon(1e-5)
    assert of_record <= epsilon_of(times(plan.cost, 4), 1e-5) < 1.1 * of_record


def test_a_region_plans_for_the_rounds_of_the_whole_job() -> None:
    job = private(3)
    assert plan_for(regional(job, Region("north", ())), 900) == plan_for(job, 900)
