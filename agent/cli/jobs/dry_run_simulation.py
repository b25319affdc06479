"""Runs a job on this machine: simulated sites share a sample of data, and nothing is sent.

Each site has a trainer of its own: the same process, sandbox and limits as at a real site.
"""

import asyncio
import re
import shutil
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TypeVar

from agent.cli.jobs.dry_run_dataset import DryRunDataset
from agent.cli.jobs.dry_run_rounds import DryRunRounds, site_id, weights_of
from agent.cli.shared.result_folder import FINE_TUNED
from agent.drivers.hardware.detect import read_psutil
from agent.drivers.hardware.sysfs_facts import read_facts
from agent.drivers.model_files.untied_parameters import untied
from agent.drivers.training.aggregation_process import Aggregated, WeightedUpdate
from agent.drivers.training.code_resource_monitor import CodeLimits
from agent.drivers.training.model_limits import DERIVED_LIMITS
from agent.drivers.training.processes import Exported, Trainers
from agent.drivers.training.trainer_client import JobFiles
from agent.foundation.ids import Digest, JobId
from agent.logic.bundles.answer_checks import checked_together
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.bundles.process_limits import PROCESSES_MAX
from agent.logic.federation.rounds.early_stopping import has_stalled
from agent.logic.federation.rounds.evaluation import PERSONAL, not_reached
from agent.logic.federation.rounds.sampling import sampling_order
from agent.logic.federation.state.job_register_transitions import Evaluation, better
from agent.logic.federation.state.metric_averaging import combine_metrics, measured, pooled_counts
from agent.logic.hardware.facts import Facts
from agent.logic.hardware.runtime_settings import usable_cores
from agent.logic.training.built_in_metrics import CountsPool, metrics_from
from agent.logic.training.trainer_messages import AttemptFailed, LocalData, Metrics
from agent.wire.catalog_documents import NO_PRIVACY, Job
from agent.wire.data_report import DataReport
from agent.wire.training_work import NO_WORK, WorkTotals

T = TypeVar("T")
NO_DIGEST = Digest(b"")


@dataclass(frozen=True, slots=True)
class DryRunRound:
    """One round, as ``atoll job show`` would tell it."""

    round: int
    metrics: Metrics
    """Metrics of the parameters that it made, over the hold-outs of all sites."""
    took_s: float
    sites: tuple[int, ...] = ()
    """The sites that have trained, from 0."""
    samples: tuple[int, ...] = ()
    """Those that each of ``sites`` has trained on."""
    totals: WorkTotals = NO_WORK
    """The work of all rounds so far."""


TRIAL_LIMITS = replace(DERIVED_LIMITS, processes=PROCESSES_MAX)
"""A trial has as many processes as the job asks for."""


class SiteFailed(Exception):
    """The job failed at a simulated site."""

    def __init__(self, site: int, error: AttemptFailed) -> None:
        """``site``: from 0."""
        super().__init__(str(error))
        self.site, self.error = site, error


class JobDryRun:
    """A job at simulated sites."""

    def __init__(
        self,
        job: Job,
        code: CodeBundle | None,
        base: Path | None,
        wheels: Path,
        sample: LocalData,
        sites: int,
        folder: Path,
        start: Path | None = None,
        gpu: int = -1,
        shared: DryRunDataset | None = None,
        limits: CodeLimits = TRIAL_LIMITS,
    ) -> None:
        """``code``: None if the job names a recipe. ``base``: the fixed part of the model. ``folder``: for all files.

        ``wheels``: the packages that the code brings. ``start``: the first parameters; None: random ones.
        ``gpu``: as ``training.gpu``, for all sites. ``shared``: the data, if the job names a shared dataset.
        ``limits``: of the job's own code.
        """
        self._jobs = [replace(job, id=JobId(f"site-{number + 1}")) for number in range(sites)]
        sample = replace(sample, holds_out_persons=bool(job.privacy.group_column))
        self._data = [replace(sample, part=number, parts=sites) for number in range(sites)]
        self._job, self._folder, self._start = job, folder, start
        self._code = None if code is None else JobFiles(folder / "code", base, wheels)
        if code is not None:
            (folder / "code").write_bytes(code.packed())
        cores = usable_cores(Facts.of([*read_facts(Path("/")), *read_psutil()]))
        self._trainers = Trainers(
            jobs_dir=folder / "jobs", threads=max(1, cores // sites), code_limits=limits, is_trial=True, gpu=gpu
        )
        self._trainers.shard_folders.source = shared
        self.index = None if shared is None else shared.contents
        self.is_complete = False
        """Whether the job has ended because its passes over a shared dataset are done."""
        # With epsilon each site has a second trainer (``_evaluating``), which must not push out the first.
        self._evaluators = (
            Trainers(jobs_dir=folder / "metrics", threads=max(1, cores // sites))
            if job.privacy.epsilon
            else self._trainers
        )
        self._at_once = asyncio.Semaphore(cores)
        self.best: Evaluation | None = None
        self.means: dict[str, None] = {}
        """Names of the metrics that are means over sites."""
        self._is_personal = False
        self._has_base_folder = code is not None and code.has_base_folder
        self.has_trees = job.trees is not None
        self.kind = job.publish_as
        """What the job would publish, as ``Job.publish_as``; known after ``samples``."""
        self.is_refuted = False
        """Whether the sites found the exported model's names wrong, so that it was exported without them."""
        self.answered_by = 0
        """Sites that have confirmed its answers."""
        self.update_bytes = 0
        """Size of a site's update in the last round."""
        self.training_s = 0.0
        """For how long the slowest site has trained in the last round; 0 if its metrics do not tell."""
        self.files: dict[str, Path] = {}
        """Results so far, by the names that ``atoll job result`` gives them."""

    async def close(self) -> None:
        """End all processes."""
        for trainer in {self._trainers, self._evaluators}:
            await trainer.close()

    async def samples(self) -> Sequence[int]:
        """Read the data and run the code at each site; how many samples each trains on.

        Raises:
            SiteFailed: the data or the code is unusable.
        """
        if self._code is not None and self._has_base_folder and not self.kind:
            built = self._trainers.build(self._jobs[0], self._code, self._data[0])
            self.kind = (await self._at(0, built)).kind
            self._jobs = [replace(job, publish_as=self.kind) for job in self._jobs]
        return await self._everywhere(lambda job, data: self._trainers.warm(job, data, self._code))

    async def report(self) -> DataReport | None:
        """The columns that the code has read at the first site."""
        return await self._trainers.report(self._jobs[0])

    async def reports(self) -> list[DataReport | None]:
        """As ``report``, for each site."""
        return [await self._trainers.report(job) for job in self._jobs]

    async def check_load(self) -> str:
        """Whether ``load`` computes across rows, as ``LoadCheckReply`` tells it."""
        if self._code is None or (self._job.is_causal_lm and self.index is not None):
            return "independent"
        job, whole = replace(self._jobs[0], id=JobId("load-check")), replace(self._data[0], parts=1)
        try:
            return (await self._trainers.check_load(job, whole, self._code)).verdict
        except AttemptFailed:
            return "unknown"

    async def rounds(self) -> AsyncIterator[DryRunRound]:
        """Train; ``files`` has the last and the best parameters after each round.

        Raises:
            SiteFailed: training or evaluation failed.
        """
        job = self._jobs[0]
        first = await self._at(0, self._trainers.initialise(job, self._data[0], self._code, self._start))
        if job.evaluate_only:
            began = time.monotonic()
            yield DryRunRound(1, await self._evaluate(first), time.monotonic() - began)
            return
        now, is_stalled, plan = Aggregated(first, None), False, self._plan()
        for number in range(1, job.rounds + 1):
            # A cluster learns a round's metrics only at the end of the next one.
            began, is_last = time.monotonic(), is_stalled
            now, samples = await self._round(plan, number, now)
            metrics = await self._evaluate(now.parameters)
            self._keep("final.safetensors", now.parameters)
            is_stalled = has_stalled(job, self.best, number, metrics)
            best = better(self.best, number, NO_DIGEST, metrics, job.best, coverage_by="")
            if best is not self.best:
                self.best = best
                self._keep("best.safetensors", now.parameters)
            self.is_complete = plan.is_complete
            yield DryRunRound(number, metrics, time.monotonic() - began, (*samples,), (*samples.values(),), plan.totals)
            if is_last or self.is_complete:
                return

    async def without_noise(self, rounds: int) -> Metrics:
        """Train so many rounds again, with clipping and without noise; return the metrics of the result.

        Raises:
            SiteFailed: training or evaluation failed.
        """
        making = self._trainers.initialise(self._jobs[0], self._data[0], self._code, self._start)
        now, plan = Aggregated(await self._at(0, making), None), self._plan()
        for number in range(1, rounds + 1):
            now, _ = await self._round(plan, number, now, is_noiseless=True)
        return await self._evaluate(now.parameters)

    def cohort(self, round_: int) -> list[int]:
        """The sites that train in a round, from 0."""
        sites = {site_id(number): number for number in range(len(self._jobs))}
        order = sampling_order(self._job, round_, sites)
        return sorted(sites[site] for site in order[: self._job.sites_per_round or None])

    def _plan(self) -> DryRunRounds:
        return DryRunRounds(self._job, len(self._jobs), self.index)

    async def _round(
        self, plan: DryRunRounds, number: int, start: Aggregated, *, is_noiseless: bool = False
    ) -> tuple[Aggregated, dict[int, int]]:
        """Return the round's result, and the samples of each site that has trained."""
        base, code, trainers = start.parameters, self._code, self._trainers
        state = start.carried if self._jobs[0].correction != "none" else None
        assigned = plan.assign(number, self.cohort(number))
        updates = await self._everywhere(
            lambda job, data: trainers.train(
                job,
                data,
                number,
                base,
                data.part,
                state,
                code=code,
                is_noiseless=is_noiseless,
                assigned=assigned[data.part],
            ),
            [*assigned],
        )
        self.training_s = max(dict(update.metrics).get("train_s", 0.0) for update in updates)
        self.update_bytes = updates[0].update.stat().st_size
        for site in assigned:
            trainers.gate.carry_rounding_error(self._jobs[site], number)
        results = dict(zip(assigned, updates, strict=True))
        plan.commit(results)
        weighted = [
            WeightedUpdate(update.update, weight) for update, weight in zip(updates, weights_of(updates), strict=True)
        ]
        averaging = self._average(number, weighted, start)
        return await self._at(0, averaging), {site: result.samples for site, result in results.items()}

    async def _average(self, number: int, updates: Sequence[WeightedUpdate], start: Aggregated) -> Aggregated:
        """Compute the parameters that a cluster gets; those do not depend on how many sites share the work."""
        job, aggregation = self._jobs[0], self._trainers.aggregation
        mean = await aggregation.aggregate(job, number, updates, start.parameters, start.carried)
        if not job.has_small_results:
            return mean
        return await aggregation.apply_result(job, number, [mean.parameters], start.parameters, start.carried)

    async def _evaluate(self, parameters: Path) -> Metrics:
        found = await self._everywhere(
            lambda job, data: self._evaluators.evaluate(_evaluating(job), data, parameters, self._code)
        )
        pooled = metrics_from(pooled_counts(CountsPool(), dict(enumerate(found))))
        entries = ((0, dict(reply.metrics), False) for reply in found)
        metrics = combine_metrics(entries, pooled, is_shared=self.index is not None).metrics
        self.means |= {name: None for name in measured(metrics) if name not in dict(pooled)}
        self._is_personal = any(reply.is_personal for reply in found)
        return metrics

    async def export(self, fallback: str = "") -> Exported:
        """Export the job's result as an ONNX model, into ``files`` if it reaches the metrics at every site.

        ``fallback``: as in ``ExportRequest``.

        Raises:
            SiteFailed: PyTorch cannot export the model, or its outputs or metrics differ.
        """
        final, data = self._result(), self._data[0]
        # The columns' notations come from the report. With epsilon the export gets no data, so their names do too.
        report = await self.report()
        columns = report.columns if report else ()
        made = await self._at(0, self._trainers.export(self._jobs[0], final, data, self._code, columns, fallback))
        model = made.path.rename(self._folder / "model.onnx")
        found = await self._everywhere(
            lambda job, data: self._evaluators.check(_evaluating(job), data, final, model, self._code)
        )
        for site, verdict in enumerate(found):
            if verdict.limits(fallback):
                self.is_refuted = True
                return await self.export(verdict.fallback)
            if verdict.difference:
                why = not_reached(verdict.difference, is_personal=self._is_personal)
                row = self.printed(site).strip().rpartition("\n")[2] if verdict.rows else ""
                raise SiteFailed(site, AttemptFailed(f"at site {site + 1}, {why}", why=row))
        rows, self.answered_by = checked_together([verdict.rows for verdict in found])
        made = replace(made, rows=rows)
        if self._is_personal:
            raise SiteFailed(0, AttemptFailed(PERSONAL))
        if not self.kind:
            self.files["model.onnx"] = model
        return replace(made, path=model)

    async def export_folder(self) -> None:
        """Put the archive of a folder for transformers into ``files``, if the model is one of theirs.

        Raises:
            SiteFailed: it cannot be merged, or would not reach the metrics.
        """
        if self._code is None or not self._has_base_folder:
            return
        if self._is_personal:
            raise SiteFailed(0, AttemptFailed(PERSONAL))
        job, final = self._jobs[0], self._result()
        if made := await self._at(0, self._trainers.export_folder(job, final, self._data[0], self._code)):
            self.files[FINE_TUNED] = made.rename(self._folder / FINE_TUNED)

    def _result(self) -> Path:
        is_best = self._job.patience and self.best is not None
        return self.files[f"{'best' if is_best else 'final'}.safetensors"]

    def _keep(self, name: str, path: Path) -> None:
        self.files[name] = self._folder / name
        content = untied(path) if self._code else None
        with path.open("rb") if content is None else content.open() as source, self.files[name].open("wb") as copy:
            shutil.copyfileobj(source, copy)

    def printed(self, site: int) -> str:
        """What the code has printed at a site, warnings and tracebacks included."""
        logs = sorted(self._folder.glob(f"*/{self._jobs[site].id}/work.log"))
        text = "".join(log.read_text(errors="replace") for log in logs)
        return re.sub(rf"{re.escape(str(self._folder))}/[^/]+/[^/]+/[^/]+/code[^/]*/| {{9,}}(?=\n)", "", text)

    async def _everywhere(
        self, work: Callable[[Job, LocalData], Awaitable[T]], sites: Sequence[int] = ()
    ) -> Sequence[T]:
        async def one(site: int) -> T:
            async with self._at_once:
                return await self._at(site, work(self._jobs[site], self._data[site]))

        return await asyncio.gather(*map(one, sites or range(len(self._jobs))))

    async def _at(self, site: int, work: Awaitable[T]) -> T:
        try:
            return await work
        except AttemptFailed as error:
            raise SiteFailed(site, error) from None


def _evaluating(job: Job) -> Job:
    """Return the job as the trial evaluates it.

    With epsilon, real sites report few metrics and hide errors, but authors may see everything about their own data.
    """
    return replace(job, privacy=NO_PRIVACY) if job.privacy.epsilon else job
