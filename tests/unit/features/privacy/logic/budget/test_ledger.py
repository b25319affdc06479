"""No order of jobs, repeated rounds and statistics takes more than the budget, by Google's dp-accounting."""

from contextlib import suppress
from dataclasses import replace
from random import Random

import pytest
from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent, rdp

from agent.features.privacy.logic.budget.accountant import ORDERS, epsilon_of, gaussian, noise_for
from agent.features.privacy.logic.budget.ledger import Account, Ledger, OverBudget
from agent.features.privacy.logic.budget.plan import metrics_noise, plan_for
from agent.logic.training.minimum_privacy import MinimumPrivacy
from tests.unit.features.privacy.logic.budget.test_plan import private


def ledger_of(total: float, open_jobs: set[str]) -> Ledger:
    return Ledger("d", {}, MinimumPrivacy(epsilon_total=total), open_jobs.__contains__, 0.0)


def keep(ledger: Ledger, account: Account) -> None:
    ledger.accounts[account.name] = account


@pytest.mark.parametrize("seed", range(4))
def test_whatever_is_asked_the_releases_stay_within_every_promise(seed: int) -> None:
    rng = Random(seed)
    units = ("record", "record", "shard", "site") * 2
    jobs = [private(2, unit, id=f"job-{at}") for at, unit in enumerate(units)]
    open_jobs = {spec.id for spec in jobs}
    ledger, events, refused = ledger_of(6, open_jobs), {"": []} | {spec: [] for spec in open_jobs}, 0
    for _ in range(150):
        job, what = rng.choice(jobs), rng.random()
        plan = plan_for(job, rng.choice((300, 5000)))
        try:
            if what < 0.03:
                open_jobs.discard(job.id)
            elif what < 0.1:
                keep(ledger, ledger.charge_statistics(gaussian(8.0)))
                events[""].append((GaussianDpEvent(8.0), 1))
            elif what < 0.4 and metrics_noise(job):
                keep(ledger, ledger.charge_evaluation(job))
                events[job.id].append((GaussianDpEvent(metrics_noise(job)), 1))
            else:
                keep(ledger, ledger.charge_update(job, plan))
                keep(ledger, ledger.settle_update(job))
                sensitivity = job.privacy.clip * (1 if job.privacy.unit == "record" else 2)
                noise = GaussianDpEvent(plan.deviation / sensitivity)
                events[job.id].append((PoissonSampledDpEvent(plan.rate, noise), plan.steps))
        except OverBudget:
            refused += 1

    def theirs(*names: str) -> float:
        accountant = rdp.RdpAccountant(ORDERS[:20])
        for name in names:
            for event in events[name]:
                accountant.compose(*event)
        return accountant.get_epsilon(1e-5)

    assert refused
    assert 5 < theirs(*events) <= 6.000001
    assert theirs(*events) == pytest.approx(epsilon_of(ledger.spent(), 1e-5))
    assert all(theirs(spec.id) <= 2.000001 for spec in jobs if spec.privacy.unit != "site")
    assert all(account.updates <= 4 for account in ledger.accounts.values())


def test_a_job_that_has_reserved_finishes_whatever_others_ask() -> None:
    job = private(3)
    ledger, plan = ledger_of(3.2, {job.id}), plan_for(job, 1000)
    keep(ledger, ledger.reserve(job, plan))
    for _ in range(job.rounds):
        for _ in range(5):
            with suppress(OverBudget):
                keep(ledger, ledger.charge_statistics(gaussian(noise_for(0.5, 1e-5))))
        keep(ledger, ledger.charge_update(job, plan))
        keep(ledger, ledger.settle_update(job))
        keep(ledger, ledger.charge_evaluation(job))
    keep(ledger, ledger.charge_evaluation(job))
    assert 3.1 < epsilon_of(ledger.spent(), 1e-5) <= 3.2


@pytest.mark.parametrize("unit", ["record", "shard"])
def test_a_job_may_use_the_whole_budget_and_is_refused_beyond_it_before_round_1(unit: str) -> None:
    ledger = ledger_of(3, set())
    assert ledger.room() == pytest.approx(3)
    ledger.reserve(job := private(3, unit), plan_for(job, 1000))
    with pytest.raises(OverBudget, match=r"would reach epsilon 3\.10, and its budget is 3;"):
        ledger.reserve(job := private(3.1, unit), plan_for(job, 1000))


def test_the_room_is_what_one_more_job_can_have() -> None:
    ledger = ledger_of(10, set())
    keep(ledger, ledger.charge_statistics(gaussian(noise_for(6, 1e-5))))
    room = ledger.room()
    assert 7 < room < 8
    ledger.reserve(job := private(room - 0.01, "shard"), plan_for(job, 1))
    with pytest.raises(OverBudget):
        ledger.reserve(job := private(room + 0.01, "shard"), plan_for(job, 1))
    assert replace(ledger, floor=MinimumPrivacy(epsilon_total=5)).room() == 0
