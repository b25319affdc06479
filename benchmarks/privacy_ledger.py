"""What a site's ledger charges for a whole job, and the epsilon that Google's dp-accounting finds for the same noise.

The job has 10 rounds of one epoch over 7,500 rows in batches of 250, and 11 evaluations, at delta 1e-5. Privacy loss
distributions (PLD) give a nearly exact epsilon, which the ledger's must not be below.
"""

from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent, pld
from report import Row, row

from agent.drivers.training.job_files import parse_job_file
from agent.features.privacy.logic.budget.accountant import epsilon_of
from agent.features.privacy.logic.budget.ledger import Ledger
from agent.features.privacy.logic.budget.plan import metrics_noise, plan_for
from agent.foundation.ids import JobId
from agent.logic.training.minimum_privacy import MinimumPrivacy

TITLE = "The ledger's epsilon beside dp-accounting's"
ROWS, DELTA = 7500, 1e-5
KEYS = {"name": "a", "recipe": "mnist-2nn", "dataset": "d", "rounds": 10, "epochs": 1, "batch": 250}


def rows(*, quick: bool) -> list[Row]:
    """Measure."""
    return [_charged(epsilon) for epsilon in ((3.0,) if quick else (1.0, 3.0, 8.0))]


def _charged(epsilon: float) -> Row:
    spec = parse_job_file({**KEYS, "privacy": {"epsilon": epsilon}})
    job = spec.job(identifier=JobId("a"), committee=())
    plan, ledger = plan_for(job, ROWS), Ledger("d", {}, MinimumPrivacy(), lambda _: True, 0.0)
    for _ in range(job.rounds):
        ledger.accounts[job.id] = ledger.charge_update(job, plan)
        ledger.accounts[job.id] = ledger.settle_update(job)
    for _ in range(job.rounds + 1):
        ledger.accounts[job.id] = ledger.charge_evaluation(job)
    step = PoissonSampledDpEvent(plan.rate, GaussianDpEvent(plan.noise))
    tight = pld.PLDAccountant().compose(step, job.rounds * plan.steps)
    theirs = tight.compose(GaussianDpEvent(metrics_noise(job)), job.rounds + 1).get_epsilon(DELTA)
    return row(
        f"charged for a job with epsilon {epsilon:g}",
        epsilon_of(ledger.spent(), DELTA),
        "",
        theirs,
        is_least=True,
        others={"dp-accounting, PLD": theirs},
    )
