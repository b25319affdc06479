"""The least protection that a job must have to use a data set: ``[datasets.NAME.privacy]``."""

from dataclasses import dataclass
from typing import Annotated

from agent.foundation.toml_reading import Between
from agent.wire.catalog_documents import SUM_SITES_MAX, Job


def _not_zero(total: float) -> str | None:
    """Refuse a budget of zero.

    Its author may mean "nothing leaves" or "no budget", and a wrong guess would drop all protection.
    """
    return None if total else "is 0; leave it out to demand no noise, or allow no job with jobs = [] beside the path"


@dataclass(frozen=True, slots=True)
class PrivacyFloor:
    """``[datasets.<name>.privacy]``; the defaults demand nothing."""

    secure_sum: bool = False
    sites_min: Annotated[int, Between(1, 10_000)] = 1
    epsilon_total: Annotated[float | None, _not_zero, Between(0.01, 10_000.0)] = None
    """The budget of all jobs and statistics together; None: there is none, and no noise is demanded."""
    delta: Annotated[float, Between(1e-12, 0.01)] = 1e-5
    against_code: bool = False
    """The gate must add the noise, and not the process that runs the job's code."""
    colluders: Annotated[int, Between(0, SUM_SITES_MAX - 2)] = 0
    """The number of colluding sites that a secure sum must withstand. 0: the operator has not agreed to rely on other
    sites' noise.
    """

    @property
    def is_set(self) -> bool:
        """Whether it demands anything."""
        return self != PrivacyFloor(delta=self.delta)


def floor_refusal(job: Job, floor: PrivacyFloor) -> str:
    """Why the job is below the floor, with the keys that it needs; empty if it is not.

    Whether enough of the budget is left is for the data set's ledger to say.
    """
    needed = []
    if floor.secure_sum and not job.privacy.secure_sum:
        needed.append("[privacy] secure_sum = true")
    if floor.epsilon_total and not job.privacy.epsilon:
        needed.append("[privacy] epsilon")
    # The submission refuses this combination too, but that check runs at another site.
    if floor.epsilon_total and job.correction != "none":
        needed.append('correction = "none"')
    # A site's update is first summed in its region, if it has one. With secure sums, every site has one.
    if job.regions and job.region_sites_min < floor.sites_min:
        needed.append(f"region_sites_min = {floor.sites_min}")
    if not (job.regions and job.privacy.secure_sum) and job.sites_min < floor.sites_min:
        needed.append(f"sites_min = {floor.sites_min}")
    if floor.against_code and not job.privacy.is_enforced:
        needed.append('[privacy] epsilon for unit = "shard" or "site"')
    if job.privacy.secure_sum and job.privacy.colluders < floor.colluders:
        needed.append(f"[privacy] colluders = {floor.colluders}")
    if not needed:
        return _sharing_refusal(job, floor)
    return f"the operator allows data set '{job.dataset}' only to jobs with {' and '.join(needed)}"


def _sharing_refusal(job: Job, floor: PrivacyFloor) -> str:
    """Return why this site refuses to add only a share of the noise; empty if it does not refuse.

    Adding only a share means trusting the other sites, which only the operator can decide, and not the job's author.
    """
    is_shared = job.privacy.is_enforced and job.privacy.secure_sum
    if not is_shared or floor.colluders or not (floor.epsilon_total or floor.against_code):
        return ""
    # If the floor demands secure sums, the job cannot avoid this by switching them off.
    return (
        f"the job's sites share their noise, which data set '{job.dataset}' allows only if its operator sets"
        " privacy.colluders" + ("" if floor.secure_sum else "; without secure_sum each site adds all of it")
    )
