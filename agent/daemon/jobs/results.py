"""Finds a job's result files and its checkpoint (implements ``agent.daemon.jobs.result_routes``)."""

import asyncio
from collections.abc import AsyncIterator, Container, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from agent.config.sections.datasets import DatasetSection
from agent.daemon.api.logins import LOGIN, this_site
from agent.daemon.core.state_machine_driver import Driver
from agent.daemon.jobs.job_warnings import read_last_check
from agent.daemon.jobs.observation import observe
from agent.daemon.jobs.result_routes import Checkpoint, Part
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.datasets.labelled_residency import require_current
from agent.drivers.mesh.client import MeshClient, RemoteBlobs
from agent.drivers.system.link_timeouts import link_timeout
from agent.drivers.training.processes import Trainers
from agent.drivers.training.trainer_client import JobFiles
from agent.foundation.errors import AtollError, Busy, Corruption, NotFound, Refused, Unreachable
from agent.foundation.ids import Digest, JobId, short
from agent.logic.bundles.code_bundle import parse_bundle
from agent.logic.federation.job_state_machine import JobMachine
from agent.logic.federation.rounds.early_stopping import result_of
from agent.logic.federation.rounds.evaluation import PERSONAL, SiteEvaluation, SiteEvaluations, not_reached
from agent.logic.federation.state.effect_queue import sources
from agent.logic.federation.state.events import Observed
from agent.logic.federation.state.job_register_transitions import NO_FINDINGS, JobValue, length_of
from agent.logic.federation.state.sum_memory import FORGOTTEN_SUMS
from agent.logic.site.site_events_and_effects import BlobDamaged, BlobStored
from agent.logic.training.shard_selection import shared_data_of
from agent.logic.training.trainer_messages import LocalData
from agent.wire.catalog_documents import Job
from agent.wire.data_report import Columns, DataCheck
from agent.wire.messagepack_codec import unpack

if TYPE_CHECKING:
    from agent.drivers.model_files.file_parts import FileOfParts

SMALL_BLOB_S = 5.0
"""Longest time to fetch the sites' evaluations, while a person waits for the job's state."""
CHECKPOINT_TRIES = 3
"""Sites remove parameters two rounds later. A link that is too slow for that three times will stay so."""


def export_id(job_id: str) -> JobId:
    """The id under which this site exports the result of an ended job.

    Not the job's own: this site may just be releasing the job, which ends its trainers and deletes its folder.
    """
    return JobId(f"result-{job_id[-8:]}")


def _before_open_cycle(job: Job, value: JobValue) -> JobValue:
    """Return the value without what the open cycle has learned."""
    is_unchanged = value.round == value.cycle.after and not job.trees
    if (parameters := value.parameters if is_unchanged else value.cycle.fallback) is None:
        raise NotFound(
            f"the parameters of the last completed cycle of {job.id} are not known",
            why="a site with an older Atoll has aggregated since",
            mend=f"atoll job resume {job.id} lets the open cycle end",
        )
    return replace(value, parameters=parameters, best=None)


def _label(path: Path, part: Part, residency: tuple[str, ...], content: "FileOfParts | None" = None) -> "FileOfParts":
    """Return a blob with the label; ``content`` replaces its own."""
    from agent.drivers.model_files import residency_labels  # noqa: PLC0415 - loaded on first use
    from agent.logic.training.safetensors_header import UNTIED_FROM  # noqa: PLC0415 - as above

    if part == "model":
        return residency_labels.label_graph(path, residency)
    content = content or residency_labels.whole_file(path)
    return residency_labels.label_tensors(content, residency, **{UNTIED_FROM: path.name}) if residency else content


class AdminJobResults:
    """Gets the parameters and models of jobs from this site or, if they are not here, from others."""

    def __init__(
        self,
        driver: Driver,
        blobs: BlobStore,
        mesh: MeshClient,
        trainers: Trainers,
        datasets: Mapping[str, DatasetSection],
    ) -> None:
        """``trainers`` export a model that the job did not publish."""
        self._datasets = datasets
        self._driver, self._blobs, self._mesh, self._trainers = driver, blobs, mesh, trainers
        self._exporting = asyncio.Lock()
        """One export at a time, because each needs a process with PyTorch and ONNX Runtime."""
        self._exported_job: Job | None = None

    def stop_using(self, datasets: Container[str]) -> None:
        """End the export that is under way if its code reads one of these data sets."""
        job = self._exported_job
        if job is not None and job.code and job.dataset in datasets:
            self._driver.spawn(self._trainers.release(job.id, is_paused=True))

    def _data(self, job: Job) -> LocalData | None:
        """Return the data for an export of the job's own code.

        Call this after the last ``await``, because the operator may withdraw the data at any time.
        """
        if not job.code:
            return None
        if not self._driver.site.permissions(job) >= {"code", "data"}:
            raise Refused(f"the job may no longer use the dataset {job.dataset!r} here")
        if job.shared_name:
            return shared_data_of(job)
        bound = self._datasets[job.dataset]
        require_current(bound.path, bound.residency)
        return bound.local_data()

    async def result(self, job: str, part: Part) -> "Path | FileOfParts":
        """See ``ResultOperations.result``."""
        machine = self._driver.site.site_jobs.find(job)
        path = await self._stored_result(machine, part)
        if part == "folder" or not machine.job.result_label:  # the trainer labels the files of a folder
            return path
        return await asyncio.to_thread(_label, path, part, machine.job.result_label)

    async def _stored_result(self, machine: JobMachine, part: Part) -> Path:
        job = machine.job.id
        if not machine.is_over:
            await observe(self._driver, [machine], Observed())
        value = self._ended(machine)
        if part == "best":
            if value.best is None:
                raise NotFound(f"no round of {job} was evaluated, so none is known as the best")
            return await self._parameters(machine, value.best.parameters)
        assert value.parameters is not None, "a round was committed"
        if part == "final":
            return await self._parameters(machine, value.parameters)
        if part == "folder" and not await self._has_base_folder(machine):
            raise NotFound(f"the base of {job} is no directory")
        if part == "model" and machine.job.publish_as:
            raise NotFound(f"the model of {job} is a directory for transformers")
        if part == "model" and value.exported is not None and not value.is_held_back:
            try:
                return await self._here(machine, value.exported)
            except Unreachable:
                pass  # the model may be retired; export it again
        findings = NO_FINDINGS if value.final is None else value.final.findings
        if findings.is_personal or findings.refuted_by:
            raise Refused(
                f"a model of {job} would not reach the job's metrics",
                why=PERSONAL if findings.is_personal else value.reason,
            )
        parameters = result_of(machine.job, value.best, value.parameters)
        return await self._exported(machine, parameters, part, refuses_personal=value.final is None)

    async def checkpoint(self, job: str) -> Checkpoint:
        """See ``ResultOperations.checkpoint``."""
        from agent.drivers.model_files.untied_parameters import untied  # noqa: PLC0415 - loaded on first use

        machine = self._driver.site.site_jobs.find(job)
        self._require_residency(machine.job)
        await observe(self._driver, [machine], Observed())
        for _ in range(CHECKPOINT_TRIES):
            value = machine.value
            if value is None or not value.round or value.parameters is None:
                raise NotFound(f"{job} has no checkpoint", why="no round has been committed")
            try:
                path = await self._here(machine, value.parameters)
                content = await asyncio.to_thread(untied, path) if machine.job.code else None
                content = await asyncio.to_thread(_label, path, "final", machine.job.result_label, content)
                return Checkpoint(value.round, value.parameters, content, path.open("rb", buffering=0))
            except (AtollError, FileNotFoundError):
                await observe(self._driver, [machine], Observed())
                if machine.value is None or machine.value.parameters == value.parameters:
                    raise
        raise Busy(
            f"the rounds of {job} replace its parameters faster than {this_site()} can fetch them",
            mend=f"run the command at a site that trains, or after atoll job pause {job}",
        )

    async def checkpoint_folder(self, job: str) -> Checkpoint:
        """See ``ResultOperations.checkpoint_folder``."""
        from agent.drivers.model_files.residency_labels import whole_file  # noqa: PLC0415 - loaded on first use

        machine = self._driver.site.site_jobs.find(job)
        # Own code may train tensors that stay at the sites, which shows only at the end.
        if not machine.job.is_causal_lm:
            raise NotFound(f"{job} has a directory for transformers only when it is over")
        latest = await self.checkpoint(job)
        with latest.file:  # the rounds may remove the blob before the trainer has started
            async with self._export(machine) as (export, code):
                path = await self._folder(machine.job, export, latest.file.fileno(), code)
        return replace(latest, content=whole_file(path), file=path.open("rb", buffering=0))

    async def _parameters(self, machine: JobMachine, digest: Digest) -> Path:
        """As ``_here``, in the form for users (``untied``), and with an error that says how to get parameters back."""
        from agent.daemon.jobs.tied_weights import store_untied  # noqa: PLC0415 - loaded on first use

        try:
            path = await self._here(machine, digest)
        except Unreachable as error:
            raise Unreachable(
                f"the parameters of {machine.job.id} cannot be fetched: {error.what}",
                why=error.why,
                mend=(
                    "start the sites that took part. If all of them have lost their disks, restore a backup from after"
                    " the job's end, use the files of an earlier atoll job result, or submit the job again"
                ),
            ) from error
        # The file tells, because an older command drops ``Job.ties_once`` when it pauses the job.
        if not machine.job.code or (whole := await store_untied(self._blobs, digest)) == digest:
            return path
        self._driver.feed(BlobStored(whole))
        return self._blobs.path(whole)

    async def _has_base_folder(self, machine: JobMachine) -> bool:
        if machine.job.publish_as or not machine.job.base:
            return bool(machine.job.base)
        code = await self._here(machine, Digest(machine.job.code))
        return parse_bundle(await asyncio.to_thread(code.read_bytes)).has_base_folder

    async def by_site(self, machine: JobMachine) -> tuple[SiteEvaluation, ...]:
        """Each site's evaluation of the last parameters; empty if there is none, or it cannot be fetched now."""
        value = machine.value
        if value is None or value.final is None or value.final.by_site is None:
            return ()
        if not self._driver.site.site_jobs.may_hold(machine.job, self._driver.site.me):
            return ()
        try:
            async with link_timeout(SMALL_BLOB_S, self._driver.site.swim.slowest_link_s()):
                path = await self._here(machine, value.final.by_site)
            return unpack(SiteEvaluations, await asyncio.to_thread(path.read_bytes)).sites
        except (AtollError, OSError):
            return ()

    def _ended(self, machine: JobMachine) -> JobValue:
        """The register's value, if the job is over, rests or is a paused standing one, and its result may be here."""
        job, value = machine.job, machine.value
        is_resting = job.repeat and machine.is_resting and machine.cycle.number
        if value is not None and value.completed_cycle and job.is_paused and not (machine.is_over or is_resting):
            value = _before_open_cycle(job, value)
        elif not (machine.is_over or is_resting):
            done = 0 if value is None else value.round - value.cycle.after
            raise Refused(
                f"{job.id} is not over: {done} of {length_of(job, value).rounds} rounds are done",
                mend=f'atoll job watch {job.id} follows it to its end; start = "{job.id}:checkpoint" does not wait',
            )
        elif value is not None and value.cycle.failed_in_row and not value.completed_cycle:
            raise NotFound(f"{job.id} has no result", why=value.reason or "none of its cycles was completed")
        if value is None or not value.round or value.parameters is None:
            raise NotFound(
                f"{job.id} has no result",
                why="it ended before its first round"
                + (f": {value.reason}" if value is not None and value.reason else ""),
            )
        self._require_residency(job)
        return value

    def _require_residency(self, job: Job) -> None:
        site = self._driver.site
        if not site.site_jobs.may_hold(job, site.me):
            raise Refused(
                f"the result of {job.id} may not be at {this_site()}",
                why=f"its residency is {', '.join(job.residency)}, the site is in {site.identity.claims.jurisdiction}",
                mend="run the command at a site that is there",
            )

    async def _here(self, machine: JobMachine, digest: Digest) -> Path:
        """Path of the blob's file, verified; fetches the blob if this site lacks it."""
        if self._blobs.is_held(digest):
            try:
                return await self._blobs.verified_path(digest)
            except Corruption:
                self._driver.feed(BlobDamaged(digest))
                raise
        site = self._driver.site
        records = {
            site_id: member.record
            for site_id, member in site.swim.members().items()
            if member.state in ("alive", "suspect")
        }
        first = () if machine.value is None else (machine.value.aggregator,)
        others = sorted(records, key=lambda other: records[other].is_metered)
        order = sources((*first, *machine.holders), dict.fromkeys(others, 0.0), site.me)
        if not order:
            raise Unreachable(
                f"the result of {machine.job.id} is not here, and no other site is alive",
                mend="run the command at a site that took part, or when one is back",
            )
        remote = [RemoteBlobs(self._mesh, site_id, records[site_id].endpoint) for site_id in order]
        metered = {short(holder) for holder in order if records[holder].is_metered}
        path = await self._blobs.fetch(digest, remote, metered=metered)
        self._driver.feed(BlobStored(digest))
        return path

    async def _exported(self, machine: JobMachine, parameters: Digest, part: Part, *, refuses_personal: bool) -> Path:
        """Export the parameters, and evaluate an ONNX file here; the blob is kept like any that nothing refers to."""
        path = await self._here(machine, parameters)
        async with self._export(machine) as (job, code):
            if part == "folder" and code is not None:
                return await self._folder(machine.job, job, path, code, refuses_personal=refuses_personal)
            check = await read_last_check(machine, self._blobs) or DataCheck(())
            return await self._checked_export(
                machine.job, job, path, code, check.columns, refuses_personal=refuses_personal
            )

    async def _folder(
        self, submitted: Job, job: Job, parameters: Path | int, code: JobFiles | None, *, refuses_personal: bool = False
    ) -> Path:
        assert code is not None, "only code has a folder"
        data = self._data(submitted)
        made = await self._trainers.export_folder(job, parameters, data, code, refuses_personal=refuses_personal)
        return await self._stored(made)

    @asynccontextmanager
    async def _export(self, machine: JobMachine) -> AsyncIterator[tuple[Job, JobFiles | None]]:
        """Wait for the turn to export; yield the job with the export's id, and its files."""
        code = None
        if machine.job.code:
            site_jobs, whole = self._driver.site.site_jobs, replace(machine.job, start=b"")
            # Other files than the code are fetched below.
            why = site_jobs.refusal(replace(whole, base=b"", wheels=b""))
            if why not in ("", FORGOTTEN_SUMS):  # an export is in no sum
                mend = "run the command at a site that takes part in the job"
                if LOGIN.get():
                    mend = "give the job `publish`, so that its sites export the model, or load final.safetensors"
                raise Refused(f"the model of {machine.job.id} cannot be exported here", why=why, mend=mend)
            files = {
                bytes(digest): await self._here(machine, digest)
                for digest in (Digest(whole.code), *site_jobs.needed(whole))
            }
            code = JobFiles(files[whole.code], files.get(whole.base), files.get(whole.wheels))
        job = replace(machine.job, id=export_id(machine.job.id))
        async with self._exporting:
            self._exported_job = job
            try:
                yield job, code
            finally:
                self._exported_job = None
                await self._trainers.release(job.id)

    async def _checked_export(
        self,
        submitted: Job,
        job: Job,
        parameters: Path,
        code: JobFiles | None,
        columns: Columns,
        fallback: str = "",
        *,
        refuses_personal: bool = False,
    ) -> Path:
        """Export the parameters, and check the model on this site's data.

        ``job`` is ``submitted`` with the export's id.
        """
        exported = await self._trainers.export(
            job, parameters, self._data(submitted), code, columns, fallback, refuses_personal=refuses_personal
        )
        model = await self._stored(exported.path)
        if (data := self._data(submitted)) is None:
            return model
        verdict = await self._trainers.check(job, data, parameters, model, code)
        if verdict.limits(fallback):
            return await self._checked_export(submitted, job, parameters, code, columns, verdict.fallback)
        if verdict.difference:
            raise Refused(
                f"a model of {submitted.id} would not reach the job's metrics",
                why=not_reached(verdict.difference, is_personal=False),
            )
        return model

    async def _stored(self, exported: Path | None) -> Path:
        if exported is None:
            raise NotFound("the job's model is not one of transformers")
        digest = await self._blobs.put_file(exported)
        await asyncio.to_thread(exported.unlink)  # it would count against the code's limit
        self._driver.feed(BlobStored(digest))
        return self._blobs.path(digest)
