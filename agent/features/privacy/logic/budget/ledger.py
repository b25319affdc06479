"""A data set's ledger: what each job has taken out of it, and whether more may leave.

All costs hold for one record, and those of an account with ``group_column`` also for all rows with one value in it.
Only the data set's own setting ``person`` makes such a group a person.

A job first *reserves* what its remaining rounds will cost, so that it is refused before its first round and not
halfway. Each attempt at an update is *charged* before it begins, and nothing is ever refunded.
The attempt is *settled* before its outcome leaves, be that an update or an error; until then its payment also
covers a repetition. What a job has reserved is free again when the job is over.

The methods return the changed account and change nothing, because it counts only once it is on disk.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from math import log, log1p
from typing import Annotated, Final

from agent.features.privacy.logic.budget.accountant import (
    NOTHING,
    ORDERS,
    Curve,
    add,
    epsilon_of,
    gaussian,
    noise_for,
    times,
)
from agent.features.privacy.logic.budget.plan import evaluations_of, metrics_cost, rounds_of
from agent.foundation.errors import UsageError
from agent.logic.bundles.column_kinds import column_name
from agent.logic.training.ledger_rows import CORRECTION, RECOVERED
from agent.logic.training.minimum_privacy import MinimumPrivacy
from agent.logic.training.trainer_messages import AttemptFailed, Plan
from agent.wire.catalog_documents import Job, Privacy
from agent.wire.membership_records import Counter
from agent.wire.messagepack_codec import AtMost, omitted

STATISTICS, EXACT_STATISTICS = "(statistics)", "(exact statistics)"
EARLIER, EARLIER_EXACT = "(earlier jobs)", "(earlier jobs without noise)"
"""The names of accounts that belong to no job. They cannot collide with a job's id, which has no brackets."""
CYCLE: Final = " cycle "
"""Each cycle of a standing job has an account: the job's id, this word, and the cycle's number."""
ACCOUNTS_MAX: Final = 500
"""As many as the jobs that a site keeps by default; older ones are merged."""
COLUMN_CHARS_MAX: Final = 160
"""A column with a longer name does not fit into an account's, and is charged as rows."""
TOLERANCE: Final = 1 + 1e-9
"""A sum of rounds may differ from their product in the last bits."""

Costs = Annotated[tuple[float, ...], AtMost(len(ORDERS))]
Text = Annotated[str, AtMost(200)]


class OverBudget(AttemptFailed):
    """A release would break a promise; other sites may see the text."""

    is_final = True

    def __init__(self, what: str) -> None:
        """The site's operator has to act."""
        super().__init__(what, summary=what, cause="site")


class NotWitnessed(OverBudget):
    """The loss of this site's disk would undo a charge, so what it pays for may not leave yet."""

    is_final = False

    def __init__(self) -> None:
        """Another attempt succeeds once a witness is back."""
        super().__init__(
            "no witness has noted the privacy charge; start a site that atoll witnesses list names, or retire them"
        )


@dataclass(frozen=True, slots=True)
class Account:
    """The record of what has left the site for one job, and of its privacy cost."""

    name: Text
    protection: Text
    """A description of the job's protection, for people."""
    first_s: float
    last_s: float
    """Unix times of the first and the last change."""
    updates: Counter = 0
    evaluations: Counter = 0
    answers: Counter = 0
    """The number of answers to requests for statistics."""
    spent: Costs = NOTHING
    reserved: Costs = NOTHING
    """The cost set aside for the job's remaining rounds, in addition to ``spent``."""
    is_exact: bool = False
    """Whether something has left without noise, so that no epsilon bounds what it reveals."""
    is_closed: bool = False
    """Whether further releases are forbidden, because this account may lack some earlier releases."""
    unsettled: Costs = omitted(())
    """The part of ``spent`` that has paid for an attempt whose outcome has not left."""
    group_column: Text = omitted("")
    """As in ``Privacy``; empty in all accounts of releases that protected only rows."""
    covers_site: bool = omitted(False)
    """Whether the cost holds for any change of the site's rows, and so for any person."""


def _protected(group_column: str) -> str:
    return f"all rows of one {group_column:.80}" if group_column else "a record"


def protection_of(privacy: Privacy) -> str:
    """A job's protection in words."""
    parts = ["secure aggregation"] if privacy.secure_sum else []
    if privacy.epsilon:
        rows = _protected(privacy.group_column)
        whose = {"record": rows, "shard": f"{rows}, against any code", "site": "a whole site"}
        parts.append(f"epsilon {privacy.epsilon:g} (delta {privacy.delta:g}) for {whose[privacy.unit]}")
    return ", ".join(parts) or "none"


@dataclass(frozen=True, slots=True)
class Ledger:
    """The accounts of one data set at one moment."""

    dataset: str
    accounts: dict[str, Account]
    floor: MinimumPrivacy
    is_open: Callable[[str], bool]
    """Whether a job may still train."""
    now_s: float
    is_in_doubt: bool = False
    """Releases may be missing, and the operator has not yet said what was spent."""
    person: str = ""
    """The data set's setting."""

    def protects_person(self, account: Account) -> bool:
        """Whether the account's cost holds for a person, as the data set defines one now."""
        is_covered = account.covers_site or column_name(account.group_column) == column_name(self.person)
        return bool(self.person) and is_covered and not account.is_exact

    def unit_of(self, accounts: Iterable[Account]) -> str:
        """What the total cost of these accounts holds for: ``person`` or ``record``."""
        if not (charged := [account for account in accounts if any(account.spent)]):
            return self.floor.unit
        return "person" if all(map(self.protects_person, charged)) else "record"

    def spent(self) -> Curve:
        """The cost of everything that has left the site."""
        return add(*(account.spent for account in self.accounts.values() if not account.is_exact))

    def committed(self, without: str = "") -> Curve:
        """The cost spent so far, plus what open jobs other than ``without`` have reserved."""
        others = (account for account in self.accounts.values() if account.name != without)
        return add(self.spent(), *(other.reserved for other in others if self.is_open(other.name)))

    def room(self) -> float:
        """Estimate the largest epsilon that one more job can have.

        It exceeds the budget minus the epsilon spent, because costs add up like variances.
        """
        total, delta = self.floor.epsilon_total or 0.0, self.floor.delta
        slope = max(
            (total - cost - log1p(-1 / order) + log(delta * order) / (order - 1)) / order
            for order, cost in zip(ORDERS, self.committed(), strict=True)
        )
        return 0.0 if slope <= 0 or self.is_in_doubt else epsilon_of(times(ORDERS, slope), delta)

    def accounts_of(self, job: str) -> list[Account]:
        """The account of a job, or those of its cycles."""
        return [account for name, account in self.accounts.items() if name.partition(CYCLE)[0] == job]

    def why_no_cycle(self, job: Job) -> str:
        """Why the budget will never cover another cycle like the job's dearest; empty if it may."""
        total, delta = self.floor.epsilon_total, self.floor.delta
        costs = (account.spent for account in self.accounts_of(job.id))
        dearest = max(costs, key=lambda cost: epsilon_of(cost, delta), default=NOTHING)
        if not total or (after := epsilon_of(add(self.spent(), dearest), delta)) <= total * TOLERANCE:
            return ""
        return f"dataset '{self.dataset}' would reach epsilon {after:.2f}, and its budget is {total:g}"

    def reserve(self, job: Job, plan: Plan) -> Account:
        """Set aside what the job's remaining rounds cost.

        Raises:
            OverBudget: the job's epsilon or the data set's budget does not allow them.
        """
        account, rounds = self._of_job(job), rounds_of(job)
        if account.updates >= rounds:
            raise OverBudget(
                f"the job's epsilon covers {rounds} updates, and this site has paid for them: it had to repeat a round"
            )
        owed = add(
            times(plan.cost, rounds - account.updates),
            times(metrics_cost(job), evaluations_of(job) - account.evaluations),
        )
        # Earlier rounds were charged by the plan of their time, and the number of rows may have changed since then.
        privacy, after = job.privacy, add(account.spent, plan.cost)
        if privacy.unit == "record" and epsilon_of(after, privacy.delta) > privacy.epsilon * TOLERANCE:
            raise OverBudget("the job's epsilon is spent here, as the data changed while it ran")
        self._check(account, owed)
        return replace(account, reserved=owed)

    def charge_update(self, job: Job, plan: Plan) -> Account:
        """Pay for an attempt at an update, unless an interrupted attempt has already paid for the same plan.

        Raises the same errors as ``reserve``.
        """
        if (account := self._of_job(job)).unsettled == plan.cost:
            self._check(account, account.reserved)
            return account
        account = self._paid(self.reserve(job, plan), plan.cost)
        return replace(account, updates=account.updates + 1, unsettled=plan.cost)

    def settle_update(self, job: Job) -> Account:
        """Mark the payment for an attempt as used, so that the attempt's outcome may leave the site.

        Raises:
            OverBudget: nothing is paid for, or the ledger has come into doubt or the budget was lowered meanwhile.
        """
        if not (account := self._of_job(job)).unsettled:
            raise OverBudget("the site's ledger has no payment for this update")
        self._check(account, NOTHING)
        return replace(account, unsettled=())

    def charge_evaluation(self, job: Job) -> Account:
        """Pay for the counts of one evaluation. Raises as ``reserve``."""
        account, cost, privacy = self._of_job(job), metrics_cost(job), job.privacy
        after = epsilon_of(add(account.spent, cost), privacy.delta)
        if account.evaluations >= evaluations_of(job) or after > privacy.epsilon * TOLERANCE:
            raise OverBudget("the job's epsilon covers no further evaluation")
        self._check(account, cost)
        return replace(self._paid(account, cost), evaluations=account.evaluations + 1)

    def charge_statistics(self, cost: Curve, group_column: str = "") -> Account:
        """Pay for an answer with noise. Raises as ``reserve``."""
        account = self._shared_account(STATISTICS, f"noise for {_protected(group_column)}", group_column)
        self._check(account, cost)
        return replace(self._paid(account, cost), answers=account.answers + 1)

    def note_exact(self, job: Job | None, *, updates: int = 0, evaluations: int = 0) -> Account:
        """Record a release without noise. Without a ``job``, the release is one answer with statistics."""
        account = self._account(EXACT_STATISTICS, "none") if job is None else self._of_job(job)
        return replace(
            account,
            is_exact=True,
            last_s=self.now_s,
            updates=account.updates + updates,
            evaluations=account.evaluations + evaluations,
            answers=account.answers + (job is None),
        )

    def confirm(self, spent: float, under_way: Iterable[Job], *, is_for_person: bool = False) -> list[Account]:
        """Raise the total to ``spent``, the epsilon that the operator states, and close the jobs ``under_way``.

        ``is_for_person``: the operator also states that the missing releases have protected persons.

        Raises:
            UsageError: the ledger has recorded more than ``spent``, or the data set names no person.
        """
        if is_for_person and not self.person:
            raise UsageError(f"dataset '{self.dataset}' names no person", mend="set person beside its path")
        known, delta = self.spent(), self.floor.delta
        least = epsilon_of(known, delta)
        if spent < round(least, 2):  # as it is shown
            raise UsageError(
                f"dataset '{self.dataset}' has spent at least epsilon {least:.2f}",
                why="what has left is never refunded",
                mend="give that number or a higher one",
            )
        changed = [self.close(job) for job in under_way]
        if spent > round(least, 2):
            missing = gaussian(noise_for(spent, delta, beside=known))
            account = self._shared_account(CORRECTION, "not known", self.person if is_for_person else "")
            changed.append(self._paid(account, missing))
        return changed

    def raise_to(self, spent: Curve, group_column: str) -> Account | None:
        """Pay for what this ledger lacks of ``spent``, a total that it once had; None if it lacks nothing."""
        pairs = zip(spent, self.spent(), strict=True)
        missing = tuple(total - known if total > known * TOLERANCE else 0.0 for total, known in pairs)
        return self._paid(self._shared_account(RECOVERED, "various", group_column), missing) if any(missing) else None

    def close(self, job: Job) -> Account:
        """Forbid further releases for a job whose account may lack some earlier releases."""
        return replace(self._of_job(job), reserved=NOTHING, is_closed=True)

    def may_lack(self, job: Job) -> bool:
        """Whether a job with epsilon may have made more releases than its account records."""
        account, rounds = self._of_job(job), rounds_of(job)
        is_unfinished = account.updates < rounds or 0 < account.evaluations < evaluations_of(job)
        return is_unfinished and not account.is_closed

    def merged(self) -> tuple[str, Account] | None:
        """If there are too many accounts, return the oldest finished job and the account into which it is merged."""
        if len(self.accounts) <= ACCOUNTS_MAX:
            return None
        over = (account for account in self.accounts.values() if is_job(account) and not self.is_open(account.name))
        if (old := min(over, key=lambda account: account.last_s, default=None)) is None:
            return None
        column = self.person if self.protects_person(old) else ""
        into = self._shared_account(EARLIER_EXACT if old.is_exact else EARLIER, "various", column)
        return old.name, replace(
            into,
            first_s=min(into.first_s, old.first_s),
            last_s=old.last_s,
            spent=add(into.spent, old.spent),
            updates=into.updates + old.updates,
            evaluations=into.evaluations + old.evaluations,
            is_exact=old.is_exact,
        )

    def _of_job(self, job: Job) -> Account:
        privacy = job.privacy
        account = self._account(job.id, protection_of(privacy))
        column, covers_site = privacy.group_column, privacy.unit == "site"
        if any(account.spent):  # it claims only what holds for all its charges
            column, covers_site = column if column == account.group_column else "", covers_site and account.covers_site
        return replace(account, group_column=column, covers_site=covers_site)

    def _shared_account(self, name: str, protection: str, group_column: str) -> Account:
        """Return an account that belongs to no job. Each column has its own, so that units are never mixed."""
        column = column_name(group_column)
        column = column if len(column) <= COLUMN_CHARS_MAX else ""
        return replace(self._account(f"{name} by {column}" if column else name, protection), group_column=column)

    def _account(self, name: str, protection: str) -> Account:
        return self.accounts.get(name) or Account(name, protection, self.now_s, self.now_s)

    def _paid(self, account: Account, cost: Curve) -> Account:
        left = tuple(max(0.0, reserved - paid) for reserved, paid in zip(account.reserved, cost, strict=True))
        return replace(account, spent=add(account.spent, cost), reserved=left, last_s=self.now_s)

    def _check(self, account: Account, cost: Curve) -> None:
        if self.is_in_doubt:
            raise OverBudget(
                f"the ledger of dataset '{self.dataset}' may be out of date; its operator must run atoll dataset "
                "confirm"
            )
        if account.is_closed:
            raise OverBudget("the job was under way when this site's ledger was restored; submit it again")
        if self.floor.unit == "person" and not self.protects_person(account):  # set while the work was under way
            raise OverBudget(f"the budget of dataset '{self.dataset}' is for a person, and this protects only rows")
        total, delta = self.floor.epsilon_total, self.floor.delta
        if not total:
            return
        after = epsilon_of(add(self.committed(without=account.name), cost), delta)
        if after > total * TOLERANCE:
            raise OverBudget(
                f"dataset '{self.dataset}' would reach epsilon {after:.2f}, and its budget is {total:g};"
                f" it has room for about {self.room():.2f}"
            )


def is_job(account: Account) -> bool:
    """Whether it is the account of one job."""
    return not account.name.startswith("(")
