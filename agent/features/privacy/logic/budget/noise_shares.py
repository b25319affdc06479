"""The noise that a site's gate adds. With secure sums, each site adds only a share of the total noise."""

from math import ceil, log2, sqrt

from agent.features.privacy.logic.budget.plan import plan_for
from agent.wire.catalog_documents import SUM_SITES_MAX, Job

DEVIATIONS_MAX = 9
"""The sampler never returns a value beyond this many standard deviations."""
STEPS_MIN = 4
"""Steps of rounding in one deviation of a share. Coarser shares do not add up to Gaussian noise."""
STEP = SUM_SITES_MAX / 2**30
"""The coarsest rounding of a site's change in a secure sum, as a share of ``change_max``."""


def site_deviation(job: Job) -> float:
    """The deviation of the noise that one site adds to the sum of its parts.

    A secure sum is opened only with ``sites_min`` sites. The shares of the sites among them that do not collude must
    add up to the full noise.
    """
    privacy = job.privacy
    sharing = max(1, job.sites_min - privacy.colluders) if privacy.secure_sum else 1
    return plan_for(job, 0).deviation / sqrt(sharing)


def range_problem(job: Job) -> str:
    """Why a secure sum cannot carry the job's noise; empty if it can.

    Refusing an update as too large would reveal something about a change that has only a share of the noise.
    """
    privacy = job.privacy
    if not (privacy.is_enforced and privacy.secure_sum):
        return ""
    deviation = site_deviation(job) / privacy.parts
    least = privacy.clip + DEVIATIONS_MAX * deviation
    if least <= privacy.change_max <= deviation / STEP / STEPS_MIN:
        return ""
    enough = 2.0 ** ceil(log2(least * 1.001))
    return f"privacy.change_max is {privacy.change_max:g}, which does not fit the noise; make it {enough:g}"
