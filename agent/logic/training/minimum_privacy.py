"""The least protection that a job must have to use a data set: ``[datasets.NAME.privacy]``."""

from typing import Annotated, Final, Literal

from agent.foundation.frozen_struct import Struct
from agent.foundation.setting_declaration import DELEGATED, setting
from agent.foundation.toml_reading import Between
from agent.logic.bundles.column_kinds import column_name
from agent.wire.catalog_documents import SUM_SITES_MAX, Job

ALLOWING_PLAIN_UPDATES: Final = (
    "a site's operator can allow plain updates with [training] plain_updates = true,"
    " or with privacy.secure_sum = false for one dataset"
)
PLAIN_UPDATES_REFUSED: Final = (
    "the job has no secure aggregation; it needs [privacy] secure_sum = true, or this site's operator must set"
    " [training] plain_updates = true"
)
"""Short enough for the record of a round."""


def _not_zero(total: float) -> str | None:
    """Refuse a budget of zero.

    Its author may mean "nothing leaves" or "no budget", and a wrong guess would drop all protection.
    """
    return None if total else "is 0; leave it out to require no noise, or allow no job with jobs = [] beside the path"


def _demands_more(old: int, new: int) -> bool:
    return new > old


def _demands_masks(old: bool | None, new: bool | None) -> bool:  # noqa: FBT001
    order = (False, None, True)
    return order.index(new) > order.index(old)


def _is_smaller_budget(old: float | None, new: float | None) -> bool:
    return bool(new and (not old or new < old))


def _trusts_fewer(old: int, new: int) -> bool:
    """Compare ``colluders``: 0 forbids sharing the noise, and any other number demands that many."""
    return new > old or new == 0 < old


class MinimumPrivacy(Struct):
    """The minimum privacy level that a job must have to use the dataset. See docs/train/private-training.md."""

    secure_sum: bool | None = setting(None, DELEGATED, stricter=_demands_masks, example=True)
    """`true`: only jobs with secure aggregation, so that no other site sees this site's update or metrics alone.
    Statistics then go only into a total of three sites or more. `false` allows plain updates. Without this key,
    `training.plain_updates` decides."""

    sites_min: Annotated[int, Between(1, 10_000)] = setting(1, DELEGATED, stricter=_demands_more)
    """Only jobs whose rounds need at least this many sites, and only statistics of so many."""

    epsilon_total: Annotated[float | None, _not_zero, Between(0.01, 10_000.0)] = setting(
        None, DELEGATED, stricter=_is_smaller_budget, example=10.0
    )
    """The budget of differential privacy for all jobs and statistics together. Jobs without `epsilon` are refused, and
    own code with DP-SGD needs an approval. Without this key there is no budget."""

    delta: Annotated[float, Between(1e-12, 0.01)] = setting(1e-5, DELEGATED, stricter=lambda old, new: new < old)
    """The delta at which `epsilon_total` holds. Keep it well below one divided by the number of rows."""

    against_code: bool = setting(False, DELEGATED, stricter=_demands_more)
    """Only jobs whose noise holds against their own code: `epsilon` with `unit = "shard"` or `"site"`."""

    colluders: Annotated[int, Between(0, SUM_SITES_MAX - 2)] = setting(0, DELEGATED, stricter=_trusts_fewer)
    """Secure aggregation must withstand at least this many colluding sites. Above 0, it also lets this site add only
    its share of a job's noise, which `epsilon_total` and `against_code` otherwise forbid."""

    unit: Literal["record", "person"] = setting("record", DELEGATED, stricter=lambda old, new: old != new == "person")
    """What `epsilon_total` protects. With `person`, jobs and statistics need the dataset's `person` as their
    `group_column`, unless they protect the whole site."""

    rows_min: Annotated[int, Between(0, 1_000_000_000)] = setting(0, DELEGATED, stricter=_demands_more)
    """The fewest rows that an update, exact metrics or statistics may come from. A job without noise needs that many
    both to train on and held out."""

    persons_min: Annotated[int, Between(0, 1_000_000_000)] = setting(0, DELEGATED, stricter=_demands_more)
    """As `rows_min`, for persons. It needs the dataset's `person`."""

    @property
    def is_set(self) -> bool:
        """Whether it demands more than the site does for all data sets."""
        return bool(self.secure_sum) or self != MinimumPrivacy(secure_sum=self.secure_sum, delta=self.delta)


def grouping_refusal(column: str, person: str, floor: MinimumPrivacy, option: str, *, is_reviewed: bool = False) -> str:
    """Why noise may not protect the groups of ``column``, or single rows if it is empty; empty if it may.

    The number of groups leaves without noise, and their keys decide which rows are held out. An author who may choose
    any column could learn about it that way, so a budget needs the operator's ``person``, or a review of the code.
    ``option`` is how the author names a column, with ``{}`` for its name.
    """
    if person and (column or floor.unit == "person") and column_name(column) != column_name(person):
        return f"its dataset identifies a person by {person!r:.80}; use {option.format(person[:80])}"
    if column and not person and (floor.epsilon_total or floor.against_code) and not is_reviewed:
        return f'its operator has not said what a person is; that takes person = "{column:.80}" beside the path'
    return ""


def floor_refusal(job: Job, floor: MinimumPrivacy, person: str = "") -> str:
    """Why the job is below the floor, with the keys that it needs; empty if it is not.

    ``person``: the data set's setting. Whether enough of the budget is left is for the ledger to say.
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
        privacy = job.privacy
        why = grouping_refusal(
            privacy.group_column, person, floor, 'group_column = "{}"', is_reviewed=privacy.is_dp_sgd
        )
        return why if why and privacy.unit != "site" else _sharing_refusal(job, floor)
    return f"the operator allows dataset '{job.dataset}' only to jobs with {' and '.join(needed)}"


def _sharing_refusal(job: Job, floor: MinimumPrivacy) -> str:
    """Return why this site refuses to add only a share of the noise; empty if it does not refuse.

    Adding only a share means trusting the other sites, which only the operator can decide, and not the job's author.
    """
    is_shared = job.privacy.is_enforced and job.privacy.secure_sum
    if not is_shared or floor.colluders or not (floor.epsilon_total or floor.against_code):
        return ""
    # If the floor demands secure sums, the job cannot avoid this by switching them off.
    return (
        f"the job's sites share their noise, which dataset '{job.dataset}' allows only if its operator sets"
        " privacy.colluders" + ("" if floor.secure_sum else "; with plain updates each site adds all of it")
    )
