"""Tells this site's operator on how many rows the code of a job with ``epsilon`` fails.

Rule: a failure can depend on one patient, so the result goes only to commands at this site. It is in no alert, log or
web page, and the site never waits for it or acts on it. Only ``HEAD_START_S`` and ``training.notice_minutes`` delay a
job, whatever the result is.
"""

import asyncio
from collections.abc import Iterator

from aiohttp import web

from agent.daemon.api.data_provenance import RECIPIENT
from agent.daemon.api.json_bodies import answer, read_object
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.findings import Audience, Finding, for_each
from agent.daemon.jobs.code_approval import AdminCode, checked_digest
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.shielding import shield
from agent.features.privacy.daemon.privacy_ledgers import PrivacyLedgers
from agent.features.privacy.logic.budget.ledger import CYCLE
from agent.foundation.check_result import CheckResult
from agent.foundation.errors import AtollError
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import JobId
from agent.logic.federation.state.events import LookAgain
from agent.logic.site.code_permission import SHOWN_CHARS
from agent.logic.site.site_events_and_effects import JobEventReceived
from agent.logic.training.egress_policy import full_text
from agent.logic.training.origin_policy import OPERATOR
from agent.logic.training.trainer_messages import RowDryRunReply
from agent.wire.answers.code import CodeDryRun, CodeDryRuns, TriedJob
from agent.wire.answers.jobs import RowsVerdict
from agent.wire.catalog_documents import Job

LOOK_S = 1.0
IDLE_S = 10.0
ROWS_UNASKED = 2000
ROWS_ASKED = 100_000
"""Rows of a trial that runs beside training, and of one that the operator has asked for."""
TRIAL_S_MAX = 300.0
"""Includes reading the data."""
HEAD_START_S = 20.0
"""The trial's lead over the first training on a data set with a budget. The site stays in the round meanwhile."""
HEAD_START_SHARE_MAX = 0.25
"""Of ``round_timeout_s``, so that the round does not close without this site."""
SHOWN_S = 7 * 86_400.0
"""After the job's end, a failure stays in the status until it is this old: a job can begin and end in one night."""
NOTICE = "the job waits for training.notice_minutes before it spends privacy budget here"
NOT_BESIDE_SHARDS = "the code may train here already, and a process with all rows must not run beside its shards"


class _Report(Struct):
    """What is kept of a trial. It has no cell, so that erasing a person need not look here."""

    result: CheckResult
    reason: str
    at: float = 0.0
    tried: int | None = None
    failed: int | None = None


def judge_rows(reply: RowDryRunReply) -> tuple[CheckResult, str]:
    """Return the result of a trial, and the sentence for the operator."""
    if not reply.tried:
        return CheckResult.NOT_MEASURED, "there are no rows to train on"
    rows = f"{reply.tried} training rows"
    if reply.tried < reply.rows:
        rows += f", drawn from {reply.rows}"
    faults = []
    if reply.failed:
        faults.append(f"the code fails on {reply.failed} of {rows} ({reply.cause or 'they cannot be used'})")
    if reply.left_out == reply.tried:
        faults.append(f"load leaves out all {rows}")
    if reply.unlisted_cells:
        cells = f"{reply.unlisted_cells} cells of {reply.unlisted_columns}"
        faults.append(f"{cells} are none of the job's classes, and count as blank, or their rows have no effect")
    if faults:
        return CheckResult.FAILED, "; ".join(faults)
    left_out = f"; load leaves out {reply.left_out}" if reply.left_out else ""
    return CheckResult.PASSED, f"the code works on all {rows}{left_out}"


class RowDryRuns:
    """The trials of all jobs with ``epsilon`` and their own code."""

    def __init__(self, core: Core, code: AdminCode, ledgers: PrivacyLedgers) -> None:
        self._core = core
        self._code = code
        self._ledgers = ledgers
        self._machines = core.site.site_jobs.machines
        self._context = core.site.job_context
        self._reports: dict[JobId, _Report] = {}
        self._running: dict[JobId, asyncio.Task[str]] = {}
        self._tried_cycles: dict[JobId, int] = {}
        self._ready_since: dict[JobId, float] = {}
        self._noticed: set[JobId] = set()
        """Jobs whose notice has run out."""
        self._tried_before: set[JobId] = set()
        """Jobs that the operator has tried before approving them."""
        self._one_at_a_time = asyncio.Lock()
        self._is_asked = False
        """The operator has asked for the running trial."""

    def _list_open(self) -> list[Job]:
        jobs = (machine.job for machine in self._machines.values() if not machine.is_over)
        return [job for job in jobs if job.code and job.privacy.epsilon and self._core.site.site_jobs.is_whole(job.id)]

    def notice_refusal(self, job: Job) -> str:
        """Why the site does not train for the job yet; empty if it may."""
        is_due = job.code and job.privacy.epsilon and self._core.settings.training.notice_minutes
        machine = self._machines.get(job.id)
        if not is_due or job.id in self._noticed or machine is None or machine.is_over:
            return ""
        return "" if self._has_spent(job) else NOTICE

    def _has_spent(self, job: Job) -> bool:
        accounts = self._ledgers.ledger(job.dataset).accounts
        return any(name.partition(CYCLE)[0] == job.id for name in accounts)

    def _head_start_left_s(self, job: Job) -> float:
        """Return for how long the job's first training still waits. That depends on no row."""
        floor = self._context.settings.dataset_floors.get(job.dataset)
        if floor is None or not floor.epsilon_total or job.id in self._tried_before or self._has_spent(job):
            return 0.0
        now = monotonic_s()
        head_start_s = min(HEAD_START_S, HEAD_START_SHARE_MAX * job.round_timeout_s)
        return max(0.0, self._ready_since.get(job.id, now) + head_start_s - now)

    async def run(self) -> None:
        """Try each job as soon as it may run here, and end the notices."""
        self._core.trainers.on_failed_parts = self._note_failed_parts
        self._core.effect_runner.on_training = self._note_training
        while True:
            jobs = self._list_open()
            for job in jobs:
                self._look_at(job)
            await self._core.trainers.end_row_trials(self._is_forbidden)
            self._tried_before &= self._machines.keys()
            self._noticed &= self._machines.keys()
            for known in (self._reports, self._running, self._tried_cycles, self._ready_since):
                for gone in known.keys() - self._machines.keys():
                    del known[gone]
            await asyncio.sleep(LOOK_S if jobs else IDLE_S)

    def _note_training(self, job: Job) -> float:
        """Look at once, because a small job can be over before the next look; returns how long the training waits."""
        if not (job.code and job.privacy.epsilon and job.id in self._machines):
            return 0.0
        whole = self._core.site.site_jobs.whole_of(job)
        self._look_at(whole)
        return self._head_start_left_s(whole)

    def _is_forbidden(self, job: Job) -> bool:
        """Whether the operator has taken back what the job's running trial needs."""
        needed = {"data"} if self._is_asked else {"data", "code"}
        return not needed <= self._context.permissions(job)

    def _look_at(self, job: Job) -> None:
        refusal = self._context.refusal(job)
        if refusal not in ("", NOTICE):
            self._ready_since.pop(job.id, None)
            return
        waited_s = monotonic_s() - self._ready_since.setdefault(job.id, monotonic_s())
        if job.id not in self._noticed and waited_s >= 60 * self._core.settings.training.notice_minutes:
            self._noticed.add(job.id)
            self._core.driver.feed(JobEventReceived(job.id, LookAgain()))
        cycle = self._machines[job.id].cycle.number
        tried_cycle = self._tried_cycles.get(job.id)
        if tried_cycle == cycle:
            return
        self._tried_cycles[job.id] = cycle
        report = self._reports.get(job.id)
        was_just_tried = tried_cycle is None and report is not None and report.tried
        if not was_just_tried:
            self._start(job, is_asked=False)

    def _start(self, job: Job, *, is_asked: bool) -> asyncio.Task[str]:
        if job.id not in self._running or self._running[job.id].done():
            self._running[job.id] = self._core.driver.spawn(self._try(job, is_asked=is_asked))
        return self._running[job.id]

    async def _try(self, job: Job, *, is_asked: bool) -> str:
        """Note the report of a new trial; return the text of an error, which may have a cell."""
        async with self._one_at_a_time:
            # The first round ends a running trial, so that must have begun well before.
            may_train_soon = not self._context.refusal(job) and self._head_start_left_s(job) < HEAD_START_S / 4
            if job.privacy.is_enforced and may_train_soon:
                self._reports.setdefault(job.id, _Report(CheckResult.NOT_MEASURED, NOT_BESIDE_SHARDS))
                return ""
            self._is_asked = is_asked
            rows_max = ROWS_ASKED if is_asked else ROWS_UNASKED
            try:
                async with asyncio.timeout(TRIAL_S_MAX):
                    reply = await self._core.effect_runner.try_rows(job, rows_max, is_asked=is_asked)
            except (AtollError, OSError) as error:
                why = "it takes too long" if isinstance(error, TimeoutError) else getattr(error, "what", error)
                self._reports[job.id] = _Report(CheckResult.NOT_MEASURED, f"the code could not be tried: {why}")
                return full_text(error)
        self._reports[job.id] = _Report(*judge_rows(reply), monotonic_s(), reply.tried, reply.failed)
        return reply.example

    def _note_failed_parts(self, job: Job, failed: int) -> None:
        """Take the outcome of a real round with shards, unless a trial has counted the failing rows."""
        whole = self._core.site.site_jobs.whole_of(job).id
        report = self._reports.get(whole)
        if report is not None and report.tried and (report.failed or not failed):
            return
        parts = f"{job.privacy.parts} parts of the rows in the last round"
        if failed:
            reason = f"the code fails on {failed} of {parts}, and atoll job logs says why"
            self._reports[whole] = _Report(CheckResult.FAILED, reason, monotonic_s())
        else:
            self._reports[whole] = _Report(CheckResult.PASSED, f"the code has worked on all {parts}")

    def describe(self, job: Job) -> RowsVerdict | None:
        """Return the result of the trial to the operator; None to all others."""
        if RECIPIENT.get() != OPERATOR or not (job.code and job.privacy.epsilon):
            return None
        report = self._reports.get(job.id)
        if report is None:
            if job.dataset not in self._core.settings.datasets or self._machines[job.id].is_over:
                return None
            report = _Report(CheckResult.NOT_MEASURED, f"run atoll code try {job.code.hex()[:SHOWN_CHARS]}")
        return RowsVerdict(result=str(report.result), reason=report.reason, tried=report.tried, failed=report.failed)

    def check(self) -> Iterator[Finding]:
        """Yield the notices, which depend on no row, and for the operator the failures."""
        waiting = (job for job in self._list_open() if self._context.refusal(job) == NOTICE)
        notices = (f"job {job.id} will soon spend privacy budget of {job.dataset}" for job in waiting)
        yield from for_each("budget-notice", "advice", notices, "atoll job show at this site says if its code works")
        if RECIPIENT.get() != OPERATOR:
            return
        for name, report in self._reports.items():
            machine = self._machines.get(name)
            if machine is None or report.result != CheckResult.FAILED:
                continue
            remedy = (
                f"correct the data, or save the budget with atoll code revoke {machine.job.code.hex()[:SHOWN_CHARS]}"
            )
            if machine.is_over:
                remedy = "its model has learned nothing from these rows; use atoll code try before the next approval"
            if not machine.is_over or monotonic_s() - report.at < SHOWN_S:
                yield Finding(
                    "private-rows", "advice", f"job {name}: {report.reason}", remedy, readers=~Audience.ALERTS
                )

    def routes(self) -> list[web.RouteDef]:
        """The route of ``atoll code try``, which the web UI does not serve."""

        async def try_code(request: web.Request) -> web.Response:
            body = await read_object(request, {"digest"})
            digest = self._code.find(checked_digest(body.get("digest")))
            jobs = []
            for job in self._list_open():
                may_run = self._context.lacks_approval(job) or self._context.permissions(job) >= {"code", "data"}
                if job.code == digest and may_run:
                    if self._context.lacks_approval(job):
                        self._tried_before.add(job.id)
                    example = await shield(self._start(job, is_asked=True))
                    if report := self.describe(job):
                        trial = CodeDryRun.merge(TriedJob(id=job.id, dataset=job.dataset), report)
                        trial.example = example
                        jobs.append(trial)
            return answer(CodeDryRuns(digest=digest.hex(), jobs=jobs))

        return [web.post("/1/code/try", try_code)]
