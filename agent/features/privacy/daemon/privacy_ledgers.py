"""Keeps the ledgers of this site's data sets on disk. Updates, metrics and statistics pass here before they may leave.

Rule: the charge is on disk before the caller gets what it has paid for. A site that is killed in between wastes some
budget, but never releases anything without a charge.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import field, replace
from math import ceil, inf
from random import Random
from typing import TYPE_CHECKING, Any

import orjson

from agent.config.sections.datasets import DatasetSection
from agent.daemon.core.ledger_interface import Ledgers, Pay
from agent.daemon.core.store_queries import read_meta, read_rows
from agent.drivers.database.store import Store
from agent.drivers.system.clock import wall_s
from agent.drivers.training.processes import TrainingResult
from agent.features.privacy.logic.budget.accountant import Curve, add, epsilon_of, gaussian, noise_for
from agent.features.privacy.logic.budget.ledger import COLUMN_CHARS_MAX, CYCLE, Account, Ledger, OverBudget
from agent.features.privacy.logic.budget.plan import metrics_noise
from agent.features.privacy.logic.budget.summary import RELATED_MAX, LedgerSummary, Spending
from agent.foundation.database_write_requests import Delete, Put, Write
from agent.foundation.errors import AtollError, Malformed, StoreFault
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import JobId, SiteId
from agent.logic.site.jobs import SiteJobs
from agent.logic.site.restored_state import VOTING_BARRED_KEY
from agent.logic.training.ledger_rows import ACCOUNT_KEY, FORMER_KEY, LOSS_KEY
from agent.logic.training.minimum_privacy import MinimumPrivacy
from agent.logic.training.trainer_messages import AttemptFailed, EvaluateReply, Interrupted, Plan
from agent.wire.catalog_documents import Job
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.statistics_messages import DataSums

if TYPE_CHECKING:
    from agent.features.privacy.logic.data_statistics.request import StatisticsRequest

CONFIRMED_KEY = "privacy_confirmed "
"""Start of the key of the row that says for which loss the operator has confirmed a ledger; the data set follows."""
CLOSED_KEY = "privacy_closed "
"""Start of the key of the row with the Unix time of that confirmation; the data set follows."""
SUCCESSION_KEY = "privacy_succession "
"""Start of the key of the row with a ``Succession``, as JSON; the data set follows."""
SOURCE_KEY = "privacy_source "
"""Start of the key of the row with the path and the query that a ledger was last charged for; the data set follows."""
LOWER_BUDGET_KEY = "privacy_lower_budget "
"""Start of the key of the row with the ``epsilon_total`` that restored settings have exceeded; the data set follows."""


_log = logging.getLogger("atoll.privacy")


Spendings = dict[str, tuple[str, float]]
"""The site's name and the spent epsilon of other ledgers. A key is ``MACHINE/DATASET``, as names can be reused."""


class Succession(Struct):
    """How a ledger relates to those of other machines, by the keys of ``Spendings``."""

    unanswered: Spendings = field(default_factory=dict)
    """Ledgers that may have had the same data; the budget waits while there are any."""
    answered: dict[str, float] = field(default_factory=dict)
    """What each had spent when the operator answered."""
    inherited: dict[str, float] = field(default_factory=dict)
    is_other_data: bool = False
    """The operator says that no machine has had these data, except those in ``inherited``."""

    def closed(self) -> "Succession":
        """Return the state after the operator's answer."""
        amounts = {key: epsilon for key, (_, epsilon) in self.unanswered.items()}
        return replace(self, unanswered={}, answered=self.answered | amounts | self.inherited)

    def including(self, answered: Iterable[Spending], inherited: Sequence[Spending]) -> "Succession":
        """Return the state of a ledger that has also answered for some spendings, and has others in its total."""
        amounts = _raised(self.answered, (*answered, *inherited))
        unanswered = {
            key: (site, epsilon) for key, (site, epsilon) in self.unanswered.items() if epsilon > amounts.get(key, 0)
        }
        return replace(self, unanswered=unanswered, answered=amounts, inherited=_raised(self.inherited, inherited))


def machine_of(site: SiteId) -> str:
    """Return the first half of a key of ``Spendings``. No two sites of a cluster share eight bytes of their ids."""
    return site[:8].hex()


class PrivacyLedgers(Ledgers):
    """The ledgers of all data sets, by their names in the settings."""

    def __init__(
        self,
        store: Store,
        jobs: SiteJobs,
        datasets: Mapping[str, DatasetSection],
        rng: Random,
        submitted_s: Callable[[JobId], float],
        *,
        has_joined_again: bool = False,
    ) -> None:
        """See ``Ledgers``."""
        super().__init__(store, jobs, datasets, rng, submitted_s, has_joined_again=has_joined_again)
        self._closed_s: dict[str, float] = {}
        self._accounts: defaultdict[str, dict[str, Account]] = defaultdict(dict)
        self._stored_loss, self._barred_because = "", jobs.barred_because
        self._confirmed: dict[str, str] = {}
        self._changing = asyncio.Lock()
        self.successions: defaultdict[str, Succession] = defaultdict(Succession)
        self._answering = asyncio.Lock()
        self.lacks_witness = False
        """No witness has answered when a budget was to be used for the first time."""
        self._sources: dict[str, str] = {}
        self._lower_budgets: dict[str, float] = {}
        self.before_merge: dict[str, Curve] = {}
        """The total of each ledger before its notes raised it, while it waits for a confirmation."""
        self.changed = asyncio.Event()
        self.before_first_use: Callable[[], Awaitable[None]] | None = None
        """Asks other sites for a predecessor; set by ``budget_witnesses``."""
        self.on_change: Callable[[], None] = lambda: None
        self.before_charge: Callable[[], None] = lambda: None
        self.after_charge: Callable[[], Awaitable[None]] | None = None
        """These three are set by ``budget_record``. The last two may raise ``NotWitnessed``."""

    async def load(self) -> None:
        """Read the accounts."""
        # What bars a site from voting is also a past that it does not know.
        marks = [await read_meta(self._store, key) for key in (LOSS_KEY, VOTING_BARRED_KEY)]
        for rest, value in await self._rows(ACCOUNT_KEY):
            try:
                account = unpack(Account, value)
            except Malformed as error:
                _log.warning("the account %s cannot be read: %s", rest, error)
                marks.append(rest)
            else:
                self._accounts[rest.partition(" ")[0]][account.name] = account
        self._stored_loss = " ".join(str(mark) for mark in marks if mark)
        self._confirmed = dict(await self._rows(CONFIRMED_KEY))
        self._closed_s = {name: float(at) for name, at in await self._rows(CLOSED_KEY)}
        self._sources = dict(await self._rows(SOURCE_KEY))
        self._lower_budgets = {name: float(budget) for name, budget in await self._rows(LOWER_BUDGET_KEY)}
        for name, value in await self._rows(SUCCESSION_KEY):
            with suppress(ValueError, TypeError):  # the witnesses raise the question again
                self.successions[name] = Succession(**orjson.loads(value))
        for name in self._accounts.keys() & self._datasets.keys() - self._sources.keys():  # from an earlier release
            with suppress(StoreFault):
                await self._change(name, lambda _: [])
        if (former := await read_meta(self._store, FORMER_KEY)) is not None:
            for summary in self.summarize():
                await self.merge(summary, SiteId(former), is_former=True)
            await self._store.commit([Delete("meta", (FORMER_KEY,))])
        for name in self.unconfirmed():
            _log.warning("the ledger of %s may be out of date; see atoll audit report", name)

    def summarize(self) -> list[LedgerSummary]:
        """Return what must outlive this machine of each ledger."""
        return [self._summarize(self.ledger(name)) for name in self.names()]

    def _summarize(self, ledger: Ledger) -> LedgerSummary:
        dataset = ledger.dataset
        succession = self.successions[dataset]
        is_for_person = ledger.unit_of(ledger.accounts.values()) == "person"
        return LedgerSummary(
            dataset=dataset,
            spent=ledger.spent(),
            epsilon=self._spent(dataset),
            group_column=ledger.person if is_for_person and len(ledger.person) <= COLUMN_CHARS_MAX else "",
            is_complete=not ledger.is_in_doubt and (self.is_confirmed(dataset) or not self.has_joined_again),
            closed_s=self._closed_s.get(dataset, 0.0),
            source=self._sources.get(dataset, ""),
            answered=_listed(succession.answered),
            inherited=_listed(succession.inherited),
            is_other_data=succession.is_other_data,
            budget=ledger.floor.epsilon_total or 0.0,
        )

    async def merge(self, summary: LedgerSummary, site: SiteId, *, is_former: bool) -> None:
        """Raise a ledger to what it once was at ``site``, which is this site or a former identity of it.

        If it lacked charges, earlier jobs are closed, because it is not known which of them had made those.
        """
        dataset = summary.dataset
        its = [Spending(f"{machine_of(site)}/{dataset}", summary.epsilon)]
        async with self._answering:
            old = self.successions[dataset]
            is_lacking = self.ledger(dataset).raise_to(summary.spent, summary.group_column) is not None
            new = old.including(summary.answered, summary.inherited)
            if is_former or is_lacking:  # the witnesses would otherwise name that spending as a predecessor
                new = new.including(its, its if is_former else ())
            new = replace(new, is_other_data=old.is_other_data or summary.is_other_data)
            closed_s = max(self._closed_s.get(dataset, 0.0), summary.closed_s, wall_s() if is_lacking else 0.0)
            if new == old and not is_lacking and closed_s == self._closed_s.get(dataset, 0.0):
                return
            rows = [_succession_row(dataset, new)]
            if closed_s:
                rows.append(Put("meta", {"key": CLOSED_KEY + dataset, "value": str(closed_s)}))
            if summary.source and dataset not in self._sources:
                rows.append(Put("meta", {"key": SOURCE_KEY + dataset, "value": summary.source}))

            def raised(ledger: Ledger) -> list[Account]:
                account = ledger.raise_to(summary.spent, summary.group_column)
                if account is None:
                    return []
                if ledger.is_in_doubt:
                    self.before_merge.setdefault(dataset, ledger.spent())
                return [account]

            await self._change(dataset, raised, rows, notes_source=False)
            self.successions[dataset] = new
            if closed_s:
                self._closed_s[dataset] = closed_s
            if summary.source:
                self._sources.setdefault(dataset, summary.source)

    async def note_former_budget(self, dataset: str, budget: float) -> None:
        """Remember the ``epsilon_total`` from before a loss, if the restored settings allow more."""
        if budget and self._exceeds(dataset, budget):
            await self._store.commit([Put("meta", {"key": LOWER_BUDGET_KEY + dataset, "value": str(budget)})])
            self._lower_budgets[dataset] = budget

    def former_budget(self, dataset: str) -> float | None:
        """Return that, while the settings exceed it and the operator has not confirmed the ledger."""
        budget = self._lower_budgets.get(dataset)
        return budget if budget and dataset in self._datasets and self._exceeds(dataset, budget) else None

    def _exceeds(self, dataset: str, budget: float) -> bool:
        return (self.ledger(dataset).floor.epsilon_total or inf) > budget

    async def resume(self, dataset: str) -> None:
        """End the doubt about a restored ledger that is proven to have every charge."""

        def settled(ledger: Ledger) -> list[Account]:
            # The outcome of an attempt that the backup shows as under way may have left since.
            accounts = [replace(account, unsettled=()) for account in ledger.accounts.values() if account.unsettled]
            for job in self.cycles_with_epsilon(dataset):
                whole = JobId(job.id.partition(CYCLE)[0])
                if self._is_open(job.id) and self._is_before_confirmation(whole, dataset):
                    accounts.append(ledger.close(job))
            return accounts

        if self._confirmed.get(dataset) != self._stored_loss:
            row = Put("meta", {"key": CONFIRMED_KEY + dataset, "value": self._stored_loss})
            await self._change(dataset, settled, [row], notes_source=False)
            self._confirmed[dataset] = self._stored_loss
            self.before_merge.pop(dataset, None)
            _log.info("the witnesses confirm that %s has spent epsilon %.2f", dataset, self._spent(dataset))

    @property
    def _loss(self) -> str:
        """The name of the last event after which the ledgers may lack releases; empty if there was none.

        Finding out that this site is a copy counts as such an event.
        """
        is_copied = self._jobs.barred_because != self._barred_because
        return self._stored_loss + " copied" * is_copied

    async def _rows(self, start: str) -> list[tuple[str, Any]]:
        query = "SELECT key, value FROM meta WHERE key GLOB ? ORDER BY key"
        rows = await read_rows(self._store, query, f"{start}*")
        return [(row["key"].removeprefix(start), row["value"]) for row in rows]

    def names(self) -> list[str]:
        """The data sets that are bound, or have an account."""
        return sorted({*self._datasets, *self._accounts})

    def ledger(self, dataset: str) -> Ledger:
        """The ledger as it is now."""
        bound = self._datasets.get(dataset)
        floor = MinimumPrivacy() if bound is None else bound.privacy
        # Only with a budget, so that a reinstalled site without an operator still takes part in other jobs.
        is_renewed = floor.epsilon_total and (
            (self.has_joined_again and dataset not in self._confirmed)
            or self.predecessors(dataset)
            or self.waits_for_witness(dataset)
        )
        is_in_doubt = bool(is_renewed) or self._confirmed.get(dataset, "") != self._loss
        person = "" if bound is None else bound.person
        return Ledger(dataset, self._accounts.get(dataset, {}), floor, self._is_open, wall_s(), is_in_doubt, person)

    def _is_charged(self, dataset: str) -> bool:
        return any(any(account.spent) for account in self._accounts.get(dataset, {}).values())

    def _source(self, dataset: str) -> str:
        bound = self._datasets.get(dataset)
        return "" if bound is None else ascii((str(bound.path), bound.query))

    def is_confirmed(self, dataset: str) -> bool:
        """Whether the operator has ever stated the data set's total."""
        return dataset in self._confirmed

    def waits_for_witness(self, dataset: str) -> bool:
        """Whether neither a witness nor the operator has said if an unused budget has a predecessor."""
        is_answered = self.is_confirmed(dataset) or self.successions[dataset].is_other_data
        return self.lacks_witness and not is_answered and not self._is_charged(dataset)

    def predecessors(self, dataset: str) -> list[tuple[str, float]]:
        """Return the former sites and data sets that may have had the same data, each with its spent epsilon."""
        own = "" if self._is_charged(dataset) or self.is_confirmed(dataset) else self._source(dataset)
        found = [
            (f"dataset {name}", self._spent(name))
            for name, source in self._sources.items()
            if source == own != self._source(name) and self._is_charged(name)
        ]
        for key, (site, epsilon) in self.successions[dataset].unanswered.items():
            name = key.partition("/")[2]
            found.append((f"site {site}" if name == dataset else f"site {site}/{name}", epsilon))
        return found

    async def note_predecessors(self, dataset: str, spendings: Spendings) -> None:
        """Have a budget wait for just these ledgers, except for those that its operator has answered for."""
        async with self._answering:
            old = self.successions[dataset]
            unanswered = {
                key: (site, epsilon)
                for key, (site, epsilon) in spendings.items()
                if epsilon > old.answered.get(key, 0) and (key in old.inherited or not old.is_other_data)
            }
            if unanswered != old.unanswered:
                self.successions[dataset] = new = replace(old, unanswered=unanswered)
                self.on_change()
                await self._store.commit([_succession_row(dataset, new)])

    async def declare_other_data(self, dataset: str) -> None:
        """Take the operator's word that no further machine has had these data."""
        async with self._answering:
            new = replace(self.successions[dataset].closed(), is_other_data=True)
            await self._store.commit([_succession_row(dataset, new)])
            self.successions[dataset] = new
        self.on_change()
        _log.warning("the operator confirms that %s has other data than former sites", dataset)

    async def inherit(self, dataset: str, spendings: Spendings, *, is_for_person: bool = False) -> None:
        """Add what these ledgers have spent, once. Earlier jobs are closed, as they may have used the data there."""
        async with self._answering:
            old, now_s = self.successions[dataset], wall_s()
            raised = {key: epsilon for key, (_, epsilon) in spendings.items() if epsilon > old.inherited.get(key, 0)}
            added = sum(epsilon - old.inherited.get(key, 0) for key, epsilon in raised.items())
            new = replace(old, inherited=old.inherited | raised).closed()

            def corrected(ledger: Ledger) -> list[Account]:
                total = ceil(round(100 * (self._spent(dataset) + added), 2)) / 100
                return ledger.confirm(total, [], is_for_person=is_for_person) if added else []

            closing = [Put("meta", {"key": CLOSED_KEY + dataset, "value": str(now_s)})] if added else []
            await self._change(dataset, corrected, [_succession_row(dataset, new), *closing])
            self.successions[dataset] = new
            if added:
                self._closed_s[dataset] = now_s
        _log.warning("%s inherits epsilon %g from %s", dataset, added, ", ".join(spendings))

    def spent_by_dataset(self) -> dict[str, float]:
        """The epsilon of each bound data set that has a budget or has spent something."""
        budgeted = {name for name, bound in self._datasets.items() if bound.privacy.epsilon_total}
        return {name: self._spent(name) for name in self._datasets if name in budgeted or self._is_charged(name)}

    def _spent(self, dataset: str) -> float:
        bound, costs = (
            self._datasets.get(dataset),
            (account.spent for account in self._accounts.get(dataset, {}).values()),
        )
        return epsilon_of(add(*costs), (MinimumPrivacy() if bound is None else bound.privacy).delta)

    async def _look_for_predecessor(self, dataset: str) -> None:
        if self.before_first_use and self.ledger(dataset).floor.epsilon_total and not self._is_charged(dataset):
            await self.before_first_use()

    def unconfirmed(self) -> list[str]:
        """The data sets with a budget that release nothing until the operator confirms their ledgers."""
        budgeted = (name for name, dataset in self._datasets.items() if dataset.privacy.epsilon_total)
        return [name for name in budgeted if self.ledger(name).is_in_doubt]

    def _is_open(self, account: str) -> bool:
        job, _, cycle = account.partition(CYCLE)
        machine = self._jobs.machines.get(JobId(job))
        if machine is None or machine.is_over:
            return False
        return not cycle or (cycle == str(machine.cycle.number) and not machine.is_resting)

    async def why_no_cycle(self, job: Job) -> str:
        """See ``Ledger.why_no_cycle``. A confirmation closes all further cycles, as their accounts may be lost."""
        if not job.privacy.epsilon:
            return ""
        if (ledger := self.ledger(job.dataset)).is_in_doubt or self._is_before_confirmation(job.id, job.dataset):
            return "the site's ledger may be out of date; after atoll dataset confirm there, submit the job again"
        return await asyncio.to_thread(ledger.why_no_cycle, job)

    def _is_before_confirmation(self, job: JobId, dataset: str) -> bool:
        return dataset in self._closed_s and self._submitted_s(job) < self._closed_s[dataset]

    async def _accounted(self, job: Job) -> Job:
        """Return the job under the name of the account that is charged.

        A region's job uses the account of the whole job. An account from before the operator's confirmation is closed,
        even if its job became known here only later.
        """
        whole = self._jobs.whole_of(job).id
        job = replace(job, id=JobId(f"{whole}{CYCLE}{self._jobs.cycle_of(job)}") if job.repeat else whole)
        await self._look_for_predecessor(job.dataset)
        if job.privacy.epsilon and self._is_before_confirmation(whole, job.dataset):
            # On disk, because pausing a job of an older site gives it a new time.
            await self._change(job.dataset, lambda ledger: [ledger.close(job)])
        return job

    async def paid_update(self, job: Job, train: Callable[[Pay], Awaitable[TrainingResult]]) -> TrainingResult:
        """Run ``train``, which pays for its plan before it uses the data; return what may leave.

        An error of ``train`` costs as much as an update, because an error may reveal something about the rows too.

        Raises:
            OverBudget: nothing may leave, not even that error.
            StoreFault: the charge is not on disk.
        """
        job, is_paid = await self._accounted(job), False

        async def pay(plan: Plan) -> None:
            nonlocal is_paid
            await self._charge(job.dataset, lambda ledger: [ledger.charge_update(job, plan)])
            is_paid = True

        async def settle() -> None:
            await self._change(job.dataset, lambda ledger: [ledger.settle_update(job)])

        try:
            trained = await train(pay)
        except (AtollError, OSError) as error:
            if is_paid and not isinstance(error, Interrupted):
                await settle()
                if isinstance(error, AttemptFailed):
                    error.is_final = True  # another attempt would take the budget of the last round
            raise
        if not job.privacy.epsilon:
            # Only some sites evaluate a shared dataset in each round; the others report just their time.
            has_evaluated = not job.leases_samples or any(name != "train_s" for name, _ in trained.metrics)
            await self._note_exact(job.dataset, job, updates=1, evaluations=int(has_evaluated))
            return trained
        await settle()
        found = await self._paid_metrics(job, EvaluateReply(trained.metrics, trained.counts))
        return replace(trained, metrics=found.metrics, counts=found.counts)

    async def paid_evaluation(self, job: Job, evaluate: Callable[[], Awaitable[EvaluateReply]]) -> EvaluateReply:
        """Run ``evaluate``; return what may leave, which is nothing if it cannot be paid for. An error is charged too.

        Raises:
            StoreFault: the charge is not on disk.
        """
        job = await self._accounted(job)
        try:
            found = await evaluate()
        except (AtollError, OSError) as error:
            is_free = isinstance(error, Interrupted) or not job.privacy.epsilon
            if is_free or await self._charge_evaluation(job):
                raise
            return EvaluateReply(())
        if not job.privacy.epsilon:
            await self._note_exact(job.dataset, job, evaluations=1)
            return found
        return await self._paid_metrics(job, found)

    async def _paid_metrics(self, job: Job, found: EvaluateReply) -> EvaluateReply:
        """Charge for the metrics even if there are no counts, because whether there are any may depend on the rows."""
        from agent.features.privacy.logic.budget.noisy_counts import has_counts, noisy_evaluation  # noqa: PLC0415

        held_out, is_paid = (int(dict(found.metrics).get("holdout", 0)), await self._charge_evaluation(job))
        if not is_paid or found.counts is None or not has_counts(found.counts, held_out):
            return EvaluateReply(())
        return noisy_evaluation(found.counts, held_out, metrics_noise(job), self._rng)

    async def _charge_evaluation(self, job: Job) -> bool:
        """Return whether the outcome of an evaluation may leave."""
        if not metrics_noise(job):
            return False
        try:
            await self._charge(job.dataset, lambda ledger: [ledger.charge_evaluation(job)])
        except OverBudget as error:
            _log.warning("job %s: no metrics leave: %s", job.id, error)
            return False
        return True

    async def pay_for_statistics(self, request: "StatisticsRequest", sums: DataSums) -> DataSums:
        """Charge for one answer with statistics; return what may leave the site.

        Raises:
            UsageError: nothing may.
            StoreFault: the charge is not on disk.
        """
        from agent.features.privacy.logic.budget.noisy_counts import noisy_sums  # noqa: PLC0415 - loaded on first use

        if not request.epsilon:
            await self._note_exact(request.dataset, None)
            return sums
        await self._look_for_predecessor(request.dataset)
        noise = noise_for(request.epsilon, self.ledger(request.dataset).floor.delta)
        noisy = await asyncio.to_thread(noisy_sums, sums, request, noise, self._rng)
        await self._charge(
            request.dataset, lambda ledger: [ledger.charge_statistics(gaussian(noise), request.group_column)]
        )
        return noisy

    async def confirm(self, dataset: str, spent: float, *, is_for_person: bool = False) -> None:
        """Take the operator's word for the epsilon that was ``spent``; see ``Ledger.confirm``."""
        loss, is_in_doubt, now_s = self._loss, self.ledger(dataset).is_in_doubt, wall_s()

        def confirmed(ledger: Ledger) -> list[Account]:
            known = self.cycles_with_epsilon(dataset) if is_in_doubt else []
            return ledger.confirm(spent, [job for job in known if self._is_open(job.id)], is_for_person=is_for_person)

        rows: list[Write] = [Put("meta", {"key": CONFIRMED_KEY + dataset, "value": loss})]
        rows.append(Delete("meta", (LOWER_BUDGET_KEY + dataset,)))
        if is_in_doubt:
            rows.append(Put("meta", {"key": CLOSED_KEY + dataset, "value": str(now_s)}))
        async with self._answering:
            succession = self.successions[dataset].closed()
            await self._change(dataset, confirmed, [*rows, _succession_row(dataset, succession)])
            self.successions[dataset] = succession
        self._confirmed[dataset] = loss
        self._lower_budgets.pop(dataset, None)
        self.before_merge.pop(dataset, None)
        if is_in_doubt:
            self._closed_s[dataset] = now_s
        _log.warning("the operator confirms that %s has spent epsilon %g", dataset, spent)

    def jobs_with_epsilon(self, dataset: str) -> list[Job]:
        """The catalog's jobs with an ``epsilon`` that name the data set, whether or not they have run here."""
        jobs = (machine.job for machine in self._jobs.machines.values())
        private = (job for job in jobs if job.dataset == dataset and job.privacy.epsilon)
        return [job for job in private if self._jobs.is_whole(job.id)]

    def cycles_with_epsilon(self, dataset: str) -> list[Job]:
        """As ``jobs_with_epsilon``, with each cycle of a standing job as a job under the name of its account."""
        found: list[Job] = []
        for job in self.jobs_with_epsilon(dataset):
            numbers = range(1, self._jobs.cycle_of(job) + 1) if job.repeat else ()
            found += [replace(job, id=JobId(f"{job.id}{CYCLE}{number}")) for number in numbers] or [job]
        return found

    async def _note_exact(self, dataset: str, job: Job | None, **counts: int) -> None:
        """Count a release without noise.

        No guarantee depends on the count, so a full disk does not prevent the release.
        """
        if self.ledger(dataset).floor.epsilon_total:  # set while the work was under way
            raise OverBudget(f"nothing leaves dataset '{dataset}' without noise")
        try:
            await self._change(dataset, lambda ledger: [ledger.note_exact(job, **counts)])
        except StoreFault as error:
            _log.warning("the ledger of %s lacks a release without noise: %s", dataset, error)

    async def _charge(self, dataset: str, decide: Callable[[Ledger], list[Account]]) -> None:
        """As ``_change``, for a charge that a witness may have to note before anything leaves."""
        self.before_charge()
        await self._change(dataset, decide)
        if self.after_charge is not None:
            await self.after_charge()

    async def _change(
        self,
        dataset: str,
        decide: Callable[[Ledger], list[Account]],
        more: Sequence[Write] = (),
        *,
        notes_source: bool = True,
    ) -> None:
        """Store the accounts that ``decide`` returns; the next decision waits for that.

        ``notes_source``: the change concerns the data that the settings name now.
        """
        async with self._changing:
            ledger, start = self.ledger(dataset), f"{ACCOUNT_KEY}{dataset} "
            changed = {account.name: account for account in decide(ledger)}
            accounts, writes = ledger.accounts | changed, [*more]
            if (merged := replace(ledger, accounts=accounts).merged()) is not None:
                gone, into = merged
                del accounts[gone]
                changed.pop(gone, None)
                accounts[into.name] = changed[into.name] = into
                writes.append(Delete("meta", (start + gone,)))
            writes += (Put("meta", {"key": start + name, "value": pack(account)}) for name, account in changed.items())
            sources = {dataset: source} if notes_source and (source := self._source(dataset)) else {}
            writes += (Put("meta", {"key": SOURCE_KEY + name, "value": value}) for name, value in sources.items())
            await self._store.commit(writes)
            self._accounts[dataset] = accounts
            self._sources |= sources
            self.changed.set()
            self.on_change()


def _raised(amounts: Mapping[str, float], spendings: Iterable[Spending]) -> dict[str, float]:
    highest = dict(amounts)
    for spending in spendings:
        if spending.epsilon > highest.get(spending.key, 0):
            highest[spending.key] = spending.epsilon
    return highest


def _listed(amounts: Mapping[str, float]) -> tuple[Spending, ...]:
    return tuple(Spending(key, float(epsilon)) for key, epsilon in amounts.items())[-RELATED_MAX:]


def _succession_row(dataset: str, succession: Succession) -> Put:
    return Put("meta", {"key": SUCCESSION_KEY + dataset, "value": orjson.dumps(succession)})
