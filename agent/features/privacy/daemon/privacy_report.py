"""Tells what has left each data set, under which protection, and how much of its budget remains.

======  ====================  ==========================================================================
GET     /1/privacy            this site's ledgers
POST    /1/privacy/confirm    ``{"dataset", "spent", "unit", "continues", "is_other_data"}`` -> the ledger
======  ====================  ==========================================================================

Every member may ask a site for one job's account and that data set's budget. They follow from the jobs and the numbers
of rows.
"""

from collections.abc import Collection, Mapping
from math import ceil
from typing import Any, cast

from aiohttp import web

from agent.daemon.api.data_provenance import open_to_members
from agent.daemon.api.json_bodies import answer, read_object
from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.api.roles import PageRoute
from agent.daemon.core.findings import Audience, Finding
from agent.daemon.core.site_names import name_of
from agent.daemon.core.site_questions import SiteQuestions
from agent.daemon.core.store_queries import read_rows
from agent.daemon.jobs.job_privacy import JobPrivacy
from agent.drivers.database.store import Store
from agent.drivers.system.clock import monotonic_s
from agent.features.privacy.daemon.budget_witnesses import SPENT_MAX, BudgetWitnesses
from agent.features.privacy.daemon.privacy_ledgers import PrivacyLedgers
from agent.features.privacy.logic.budget.accountant import add, epsilon_of
from agent.features.privacy.logic.budget.ledger import Account, Ledger, protection_of
from agent.features.privacy.logic.budget.plan import epsilon_max
from agent.foundation.errors import NotFound, UsageError
from agent.foundation.fleet_answers import FleetAnswers
from agent.foundation.ids import SiteId
from agent.foundation.ids import short as short_id
from agent.logic.federation.job_state_machine import JobMachine
from agent.logic.site.site import Site
from agent.wire.answers.privacy import (
    AccountRow,
    Budget,
    JobProtection,
    LedgerList,
    LedgerReport,
    SiteAccount,
    UnknownJob,
)
from agent.wire.catalog_documents import Job
from agent.wire.question_types import JobAccount
from agent.wire.questions import PRIVACY_ACCOUNT

ASKED_MAX = 64
"""Sites that are asked about a job, all at once: a screen has no room for more."""
ASK_S = 2.0
"""A person is waiting."""
FRESH_S = 10.0
"""Answers about a job are reused for this long within a round, because the web UI asks every second."""
NAMED_MAX = 3
_SENDERS = """
SELECT DISTINCT json_extract(entry.value, '$.site') AS site
FROM rounds, json_each(replace(replace(counted, 'NaN', '0'), 'Infinity', '0')) AS entry WHERE job = ?
"""
"""SQLite would refuse the whole round for a metric that is not finite."""


class AdminPrivacy(JobPrivacy):
    """Reports this site's ledgers, and asks other sites for theirs."""

    def __init__(
        self, site: Site, ledgers: PrivacyLedgers, questions: SiteQuestions, witnesses: BudgetWitnesses
    ) -> None:
        """Keeps the answers about one job only."""
        self._site, self._ledgers, self._questions, self._witnesses = site, ledgers, questions, witnesses
        self._last: tuple[object, float, FleetAnswers[JobAccount], list[str]] = (None, 0.0, FleetAnswers(), [])

    def ledgers(self) -> list[LedgerReport]:
        """Each data set's ledger."""
        return [self._describe_ledger(self._ledgers.ledger(name)) for name in self._ledgers.names()]

    def _describe_ledger(self, ledger: Ledger) -> LedgerReport:
        accounts = sorted(ledger.accounts.values(), key=lambda account: account.first_s)
        jobs = self._ledgers.cycles_with_epsilon(ledger.dataset) if ledger.is_in_doubt else []
        delta = ledger.floor.delta
        unknown = [(job, _cost(job, delta)) for job in jobs if ledger.may_lack(job)]
        former = self._ledgers.predecessors(ledger.dataset) if ledger.is_in_doubt else []
        succession = self._ledgers.successions[ledger.dataset]
        counted = sum(succession.inherited.get(key, 0) for key in succession.unanswered)
        inherited = max(0.0, sum(epsilon for _, epsilon in former) - counted)
        # What came back from the witnesses includes the unknown jobs, as far as they had run.
        with_unknown = epsilon_of(self._ledgers.before_merge.get(ledger.dataset, ledger.spent()), delta) + sum(
            cost for _, cost in unknown
        )
        report = LedgerReport.merge(_budget(ledger))
        if total := self._ledgers.former_budget(ledger.dataset):
            report.former_epsilon_total = total
        report.predecessor = ", ".join(f"{who} has spent epsilon {epsilon:.2f}" for who, epsilon in former) or None
        report.waits_for_witness = ledger.is_in_doubt and self._ledgers.waits_for_witness(ledger.dataset)
        report.unknown_jobs = [
            UnknownJob(job=job.id, protection=protection_of(job.privacy), epsilon=_up(cost)) for job, cost in unknown
        ]
        report.spent_max = _up(max(epsilon_of(ledger.spent(), delta), with_unknown) + inherited)
        report.accounts = [_account(account, ledger) for account in accounts]
        return report

    def check(self) -> Finding:
        """Whether a budget waits for a confirmation."""
        for name in self._ledgers.names():
            if total := self._ledgers.former_budget(name):
                evidence = (
                    f"epsilon_total of {name} was {total:g} before the loss, and the restored settings allow more"
                )
                mend = (
                    f"correct the settings and run atoll reload; then run atoll dataset confirm {name} --spent EPSILON"
                )
                return Finding("privacy-ledgers", "problem", evidence, mend, readers=~Audience.STATUS)
        if names := self._ledgers.unconfirmed():
            evidence = (
                f"releases of {', '.join(names)} may be missing, so nothing leaves until you confirm what was spent"
            )
            mend = "read atoll audit report, then run atoll dataset confirm NAME --spent EPSILON"
            return Finding("privacy-ledgers", "problem", evidence, mend, readers=~Audience.STATUS)
        return Finding("privacy-ledgers", "ok", "no budget waits for a confirmation")

    async def answer(self, arguments: Mapping[str, Any], _: str) -> JobAccount:
        """The budget of ``dataset`` and the account of ``job``; empty if the data set is not known here."""
        dataset = str(arguments.get("dataset"))
        if dataset not in self._ledgers.names():
            return {}
        ledger = self._ledgers.ledger(dataset)
        cycles = ledger.accounts_of(str(arguments.get("job")))
        updates, evaluations = sum(cycle.updates for cycle in cycles), sum(cycle.evaluations for cycle in cycles)
        spent, is_exact = add(*(cycle.spent for cycle in cycles)), any(cycle.is_exact for cycle in cycles)
        account = Account("", "", 0.0, 0.0, updates, evaluations, spent=spent, is_exact=is_exact)
        budget = _budget(ledger)
        return JobAccount(
            updates=updates,
            evaluations=evaluations,
            epsilon=_account(account, ledger).epsilon,
            unit=ledger.unit_of(cycles) if any(spent) else None,
            epsilon_total=budget.epsilon_total,
            spent=budget.spent,
            spent_unit=budget.spent_unit,
            room=budget.room,
            is_in_doubt=budget.is_in_doubt,
        )

    async def of_job(self, machine: JobMachine, store: Store) -> JobProtection:
        """What ``atoll job show`` says. Only for a protected job are other sites asked."""
        job, value = machine.job, machine.value
        progress = job.id, value and (value.round, value.state)
        about, asked_at, accounts, former = self._last
        if about != progress or monotonic_s() - asked_at >= FRESH_S:
            senders = await _list_senders(machine, store)
            accounts, former = await self._ask_accounts(job, senders), self._name_former(senders)
            if job.privacy.epsilon or job.privacy.secure_sum:
                self._last = progress, monotonic_s(), accounts, former
        privacy = job.privacy
        each = " in each cycle" if job.repeat and job.privacy.epsilon else ""
        return JobProtection(
            secure_sum=privacy.secure_sum,
            colluders=privacy.colluders,
            epsilon=privacy.epsilon,
            delta=privacy.delta,
            clip=privacy.clip,
            unit=privacy.unit,
            shards=privacy.shards,
            change_max=privacy.change_max,
            group_column=privacy.group_column,
            protection=protection_of(job.privacy) + each,
            sites=_list_accounts(accounts),
            unanswered=accounts.list_unanswered(),
            former_sites=former,
        )

    def _name_former(self, senders: Collection[SiteId]) -> list[str]:
        """Name the revoked and retired ones, with their ids: a recovered or new machine may have the same name."""
        site = self._site
        return sorted(f"{name_of(site, key)} ({short_id(key)})" for key in senders if site.identities.is_gone(key))

    async def warning(self, job: Job) -> str:
        """For the author of a new job: the sites whose budget it may exceed, and those whose budget is unknown.

        The room is an estimate: the exact cost depends on a site's rows and on the kind of noise.
        """
        if not (wanted := job.privacy.epsilon):
            return ""
        if job.privacy.unit == "site":  # budgets are those of a record
            wanted = epsilon_max(job, job.privacy.delta)
        accounts = await self._ask_accounts(job)
        short = [
            account.name + (" (not confirmed)" if account.is_in_doubt else f" (room for about {account.room:.2f})")
            for account in _list_accounts(accounts)
            if account.is_in_doubt or (account.room is not None and account.room < round(wanted, 2))
        ]
        unit = "person" if job.privacy.group_column else "record"
        what = f"the job costs a {unit} epsilon {wanted:.2f}, and dataset '{job.dataset}' may lack the budget"
        warnings = []
        if short:
            warnings.append(f"{what} at {_abridge(short)}; a site takes part only if the exact cost fits")
        for group in accounts.list_unanswered():
            where = _abridge(group.sites)
            warnings.append(f"the budget at {where} is not known ({group.why})")
        return "; ".join(warnings)

    async def _ask_accounts(self, job: Job, senders: Collection[SiteId] = ()) -> FleetAnswers[JobAccount]:
        """Ask the sites that may have the job's data set. The ``senders`` of its rounds come first."""
        site = self._site
        names = [name_of(site, site.me)]
        offline: set[str] = set()
        if job.privacy.epsilon or job.privacy.secure_sum:
            offline.update(self._questions.list_offline())
            for member in sorted(site.swim.members().values(), key=lambda member: member.site not in senders):
                name = name_of(site, member.site)
                # A sender has an account, even if it has moved or was downgraded since.
                if member.site not in senders and not site.site_jobs.may_hold(job, member.site):
                    offline.discard(name)
                elif member.state == "alive" and not site.identities.is_gone(member.site):
                    names.append(name)

        async def ask(name: str) -> JobAccount:
            return await self._questions.ask(
                name, PRIVACY_ACCOUNT, PRIVACY_ACCOUNT.arguments(dataset=job.dataset, job=job.id)
            )

        present = (sender for sender in senders if not site.identities.is_gone(sender))
        offline.update(name_of(site, sender) for sender in present)  # unless they are asked
        return await ask_fleet(names, ask, offline=offline, wait_s=ASK_S, sites_max=ASKED_MAX, at_once=ASKED_MAX)

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def ledgers(_: web.Request) -> web.Response:
            return answer(LedgerList(datasets=self.ledgers()))

        async def confirm(request: web.Request) -> web.Response:
            body = await read_object(request, ("dataset", "spent", "unit", "continues", "is_other_data"))
            dataset, spent = str(body.get("dataset")), _number(body.get("spent"))
            if dataset not in self._ledgers.names():
                raise NotFound(
                    f"this site has no dataset {dataset!r:.80}",
                    mend="atoll audit report names its datasets; confirm each at its own site",
                )
            former, is_other_data = body.get("continues"), body.get("is_other_data") is True
            if sum((body.get("spent") is not None, bool(former), is_other_data)) > 1:
                raise UsageError("expected only one of spent, continues and is_other_data")
            if not (former or is_other_data) and (spent is None or not 0 <= spent <= SPENT_MAX):
                raise UsageError(f"spent: expected an epsilon from 0 to {SPENT_MAX:g}")
            if (unit := body.get("unit", "record")) not in ("record", "person"):
                raise UsageError("unit: expected record or person")
            if spent is not None:
                await self._witnesses.refresh()  # so that the total also answers for what they know
                await self._ledgers.confirm(dataset, spent, is_for_person=unit == "person")
            elif former:
                await self._witnesses.continue_ledger(dataset, str(former), is_for_person=unit == "person")
            else:
                await self._ledgers.declare_other_data(dataset)
            return answer(self._describe_ledger(self._ledgers.ledger(dataset)))

        return [
            PageRoute("viewer", web.get("/1/privacy", open_to_members(ledgers))),
            web.post("/1/privacy/confirm", confirm),
        ]


async def _list_senders(machine: JobMachine, store: Store) -> set[SiteId]:
    """Return the sites that the known rounds of a protected job name, whether they are still members or not."""
    job = machine.job
    if not (job.privacy.epsilon or job.privacy.secure_sum):
        return set()
    rows = await read_rows(store, _SENDERS, job.id)
    senders = {SiteId(bytes.fromhex(row["site"])) for row in rows if row["site"]}
    last = machine.history.content(machine.value.round if machine.value else 0)
    if last is not None:  # it may not be stored yet
        senders.update(entry.site for entry in last.entries)
    return senders


def _list_accounts(accounts: FleetAnswers[JobAccount]) -> list[SiteAccount]:
    """Return a row for each site that has the data set."""
    return [
        SiteAccount(
            name=name,
            updates=_number(told.get("updates")),
            evaluations=_number(told.get("evaluations")),
            epsilon=_number(told.get("epsilon")),
            epsilon_total=_number(told.get("epsilon_total")),
            spent=_number(told.get("spent")),
            room=_number(told.get("room")),
            unit=_unit(told.get("unit")),
            spent_unit=_unit(told.get("spent_unit")),
            is_in_doubt=told.get("is_in_doubt") is True,
        )
        for name, told in sorted(accounts.answers.items())
        if told
    ]


def _unit(told: str | None) -> str:
    """Older sites name no unit."""
    return "person" if told == "person" else "record"


def _abridge(names: list[str]) -> str:
    shown = ", ".join(names[:NAMED_MAX])
    if len(names) > NAMED_MAX:
        return f"{shown} and {len(names) - NAMED_MAX} more"
    return shown


def _cost(job: Job, delta: float) -> float:
    try:
        return epsilon_max(job, delta)
    except UsageError:  # it has no plan, so nothing has left for it
        return 0.0


def _up(epsilon: float) -> float:
    return ceil(100 * epsilon) / 100


def _budget(ledger: Ledger) -> Budget:
    total, delta = ledger.floor.epsilon_total, ledger.floor.delta
    return Budget(
        dataset=ledger.dataset,
        epsilon_total=total or None,
        delta=delta,
        spent=round(epsilon_of(ledger.spent(), delta), 2),
        spent_unit=ledger.unit_of(ledger.accounts.values()),
        budget_unit=ledger.floor.unit,
        person=ledger.person or None,
        with_reserved=round(epsilon_of(ledger.committed(), delta), 2),
        room=round(ledger.room(), 2) if total else None,
        is_in_doubt=ledger.is_in_doubt,
        has_exact=any(account.is_exact for account in ledger.accounts.values()),
    )


def _account(account: Account, ledger: Ledger) -> AccountRow:
    return AccountRow(
        name=account.name,
        protection=account.protection,
        updates=account.updates,
        evaluations=account.evaluations,
        answers=account.answers,
        epsilon=None if account.is_exact else round(epsilon_of(account.spent, ledger.floor.delta), 2),
        unit=None if account.is_exact else "person" if ledger.protects_person(account) else "record",
        first_at=account.first_s,
        last_at=account.last_s,
    )


def _number(value: object) -> float | None:
    """Return the value only if it is a valid number, because another site may answer anything."""
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    return cast("float", value) if is_number else None
