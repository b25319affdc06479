"""The privacy budgets of data sets, and what jobs have spent of them. A unit is ``record`` or ``person``."""

from collections.abc import Sequence

from agent.foundation.fleet_answers import Unanswered
from agent.foundation.json_object import JsonObject


class AccountRow(JsonObject):
    """What has left a data set for one job, cycle or kind of statistics."""

    name: str
    protection: str
    updates: int
    evaluations: int
    answers: int
    """Of statistics."""
    epsilon: float | None
    """None without noise."""
    unit: str | None = None
    first_at: float
    last_at: float


class Budget(JsonObject):
    """A data set's budget."""

    dataset: str
    epsilon_total: float | None
    """None without a budget."""
    delta: float
    spent: float
    """The epsilon of all that has left with noise."""
    spent_unit: str | None = None
    """What ``spent`` holds for."""
    budget_unit: str = ""
    """What the floor demands."""
    person: str | None = None
    """The data set's column, if it names one."""
    with_reserved: float
    """``spent``, once the open jobs are done."""
    room: float | None
    """About the largest epsilon of one more job; None without a budget."""
    is_in_doubt: bool
    has_exact: bool
    """Something has left without noise."""


class UnknownJob(JsonObject):
    """A job that may have had more than its account says."""

    job: str
    protection: str
    epsilon: float
    """The most that it costs."""


class LedgerReport(Budget):
    """A data set's ledger; also ``POST /1/privacy/confirm``."""

    former_epsilon_total: float | None = None
    """Only if restored settings allow more than the site last did."""
    predecessor: str | None = None
    """While in doubt: who may have spent of the same data, in words."""
    waits_for_witness: bool = False
    unknown_jobs: list[UnknownJob]
    """Only while in doubt."""
    spent_max: float
    """``spent``, with the unknown jobs and the predecessor."""
    accounts: list[AccountRow]


class LedgerList(JsonObject):
    """``GET /1/privacy``."""

    datasets: list[LedgerReport]


class SiteAccount(JsonObject):
    """What a site has given a job, and its data set's budget. A figure is None if the site has told no number."""

    name: str
    updates: float | None
    evaluations: float | None
    epsilon: float | None
    epsilon_total: float | None
    spent: float | None
    room: float | None
    unit: str = "record"
    spent_unit: str = "record"
    is_in_doubt: bool


class JobProtection(JsonObject):
    """A job's ``[privacy]``, and the accounts of its sites. Other sites are asked only about a protected job."""

    secure_sum: bool
    colluders: int
    epsilon: float
    delta: float
    clip: float
    unit: str
    """``record``, ``shard`` or ``site``."""
    shards: int
    change_max: float
    group_column: str = ""
    protection: str
    """In words."""
    sites: list[SiteAccount]
    unanswered: Sequence[Unanswered] = ()
    former_sites: Sequence[str] = ()
    """Senders whose keys were revoked or retired since. They can never answer, so they are not ``unanswered``."""
