"""Trains one round on the site's hosts instead of the agent's machine.

The job's trainer on the agent's machine has counted the rows, and keeps the job's work folder. Each attempt gets a copy
of that folder, and its results are copied back before anything checks them: a host that the engine has lost may still
write to the shared folder.
"""

import asyncio
import shutil
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from agent import __version__
from agent.drivers.processes.job_logs import shorten
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.shielding import shield
from agent.drivers.training.code_resource_monitor import FILES_MAX, FIRST_CPU_S, PROGRESS_EVERY_S, share_done, size_of
from agent.drivers.training.trainer_client import JobTrainer
from agent.features.launcher.drivers.attempt import LOOK_S, Attempt, Launcher
from agent.features.launcher.logic import launched_ranks as names
from agent.features.launcher.logic.launched_ranks import HostsFailed, RankInstructions, unfit_hosts
from agent.logic.bundles.code_bundle import CHECKPOINT
from agent.logic.training.code_report_filter import EXCEEDED
from agent.logic.training.trainer_messages import (
    AttemptFailed,
    ForkRequest,
    Interrupted,
    Rank,
    TrainProgress,
    TrainReply,
    TrainRequest,
)
from agent.wire.worker_settings import DeviceSettings

SOURCE: Final = "code-"
"""Begins the name of each process's copy of the job's code."""
NOT_COPIED: Final = (SOURCE, "initial.safetensors", "update-", ".meeting")
"""Files of a work folder that no later attempt needs: source files, results, and the ranks' rendezvous."""


class LaunchedRound:
    """One attempt. Call ``queue``, then ``train``."""

    def __init__(self, attempt: Attempt, trainer: JobTrainer, advanced: Callable[[TrainProgress], object]) -> None:
        """Use ``launched_round``."""
        assert trainer.code is not None, "recipes train on the agent's machine"
        self._attempt, self._trainer, self._advanced = attempt, trainer, advanced
        self._reported_at = 0.0

    async def queue(self, order: RankInstructions, files: dict[str, Path | None], wait_s: float) -> None:
        """Run the launcher, copy ``files`` to their names in the shared folder, and wait until all ranks run."""
        began = monotonic_s()
        await asyncio.to_thread(self._attempt.launch, order, wait_s)
        copying = asyncio.create_task(asyncio.to_thread(self._copy_inputs, files))  # a base model takes minutes
        try:
            while not (await self._look() and copying.done()):
                if copying.done():
                    copying.result()
                # The share must change, or the aggregator takes the site for hung.
                self._report(TrainProgress(min(1.0, (monotonic_s() - began) / wait_s), order.samples, True, True))
            copying.result()
        finally:
            self._attempt.folder.is_abandoned = not copying.done()
            await shield(asyncio.gather(copying, return_exceptions=True))
        if unfit := unfit_hosts(self._attempt.states.values(), __version__):
            raise HostsFailed("; ".join(unfit))

    async def train(self, request: TrainRequest) -> TrainReply:
        """Let the ranks train, and copy the update into the trainer's folder."""
        attempt, trainer, began = self._attempt, self._trainer, monotonic_s()
        attempt.tell(names.GO)
        self._reported_at = 0.0
        try:
            while not all(state.reply for state in attempt.states.values()):
                await asyncio.to_thread(self._check_limits, after_s := monotonic_s() - began)
                done = attempt.states[0].progress
                guess = share_done(after_s / (trainer.training_s or FIRST_CPU_S))
                share, work = (done.done, done.work) if done else (guess, None)
                self._report(TrainProgress(share, trainer.samples, is_guess=not done, work=work))
                await self._look()
        except (HostsFailed, Interrupted, asyncio.CancelledError):
            with suppress(OSError):  # the next attempt can go on from a checkpoint, also after the agent's restart
                await asyncio.to_thread(self._copy_results, _is_checkpoint)
            raise
        except AttemptFailed:
            with suppress(OSError):  # a checkpoint may have caused the error
                await asyncio.to_thread(_delete, trainer.folder, _is_checkpoint)
            raise
        await asyncio.to_thread(self._check_limits, 0.0)
        await asyncio.to_thread(self._copy_results, lambda name: name == request.file or _is_kept(name))
        first = attempt.states[0]
        assert first.reply is not None, "all ranks have replied"
        trainer.training_s, trainer.use_on_hosts = monotonic_s() - began, first.use
        faults = (
            f"{state.host}: {state.ready.passed_over}"
            for state in attempt.states.values()
            if state.ready and state.ready.passed_over
        )
        trainer.gpu_fault_on_hosts = next(faults, "")
        attempt.tell(names.DONE)
        return first.reply

    async def _look(self) -> bool:
        await asyncio.sleep(LOOK_S)
        # Whatever stops a job at this site ends its trainer: a cancellation, a pause, or the withdrawal of data.
        if not self._trainer.workers[0].is_alive:
            raise Interrupted
        return await asyncio.to_thread(self._attempt.has_started)

    def _report(self, progress: TrainProgress) -> None:
        if (now := monotonic_s()) - self._reported_at >= PROGRESS_EVERY_S:
            self._reported_at = now
            self._advanced(progress)

    def _check_limits(self, after_s: float) -> None:
        """Enforce the limits that protect the agent's machine and the shared folder; the engine has the others."""
        attempt, limits = self._attempt, self._trainer.limits
        attempt.copy_output(0)
        shorten(self._trainer.folder.with_suffix(".log"))
        printed = max((attempt.folder.path / names.LOG.format(rank)).lstat().st_size for rank in attempt.states)
        # Each rank has a copy of the code and of the base's vocabularies. Only the largest copy counts.
        work = attempt.folder.path / names.WORK
        copies = {path.name: size_of(path) for path in work.glob(f"{SOURCE}*")}
        for setting, is_exceeded in (
            ("minutes", after_s > limits.request_s),
            ("disk_mib", size_of(work, copies) + max(copies.values(), default=0) > limits.disk_bytes),
            ("log_mib", printed > limits.log_bytes),
        ):
            if is_exceeded:
                raise AttemptFailed(
                    "the job's code was ended", why=f"it exceeded [training.code] {setting}", summary=EXCEEDED
                )

    def _copy_inputs(self, files: dict[str, Path | None]) -> None:
        folder, work = self._attempt.folder, self._trainer.folder

        def put(source: str, target: str) -> None:
            folder.put(Path(source), str(Path(target).relative_to(folder.path)))

        for name, source in files.items():
            if source is not None and source.is_dir():
                shutil.copytree(source, folder.path / name, copy_function=put)
            elif source is not None:
                folder.put(source, name)
        for path in work.iterdir():
            if _is_kept(path.name) and path.is_dir():
                shutil.copytree(path, folder.path / names.WORK / path.name, copy_function=put)
            elif _is_kept(path.name):
                folder.put(path, f"{names.WORK}/{path.name}")

    def _copy_results(self, is_wanted: Callable[[str], bool]) -> None:
        """Replace the wanted entries of the work folder; a copy that fails changes nothing."""
        work = self._trainer.folder
        incoming = work.with_name("incoming")
        shutil.rmtree(incoming, ignore_errors=True)
        incoming.mkdir()
        self._attempt.folder.take(names.WORK, incoming, is_wanted, self._trainer.limits.disk_bytes, FILES_MAX)
        new = {path.name for path in incoming.iterdir()}
        _delete(work, is_wanted, new)
        for name in new:
            (incoming / name).replace(work / name)


def _delete(work: Path, is_wanted: Callable[[str], bool], replaced: Collection[str] = ()) -> None:
    """Delete the wanted entries of a folder, except for the files that will be replaced in one step."""
    for old in work.iterdir():
        if is_wanted(old.name) and old.is_dir():
            shutil.rmtree(old)
        elif is_wanted(old.name) and old.name not in replaced:
            old.unlink()


def _is_checkpoint(name: str) -> bool:
    return name.startswith(CHECKPOINT)


def _is_kept(name: str) -> bool:
    return not name.startswith(NOT_COPIED)


@asynccontextmanager
async def launched_round(
    launcher: Launcher,
    prefix: str,
    device: DeviceSettings,
    trainer: JobTrainer,
    request: TrainRequest,
    parameters: tuple[Path, Path | None],
    advanced: Callable[[TrainProgress], object],
) -> AsyncIterator[LaunchedRound]:
    """Enter the block once all ranks run, and cancel them when it is left.

    ``prefix``: of the attempt's folder. ``parameters``: the round's, and the state that SCAFFOLD carries.

    Raises:
        AttemptFailed: with a ``summary`` that other sites may see.
    """
    code, data = trainer.code, trainer.data
    assert code is not None, "recipes train on the agent's machine"
    assert data is not None, "it trains"
    assert trainer.prepared is not None, "it has counted the rows"
    attempt = await asyncio.to_thread(Attempt, launcher, prefix, trainer.folder.with_suffix(".log"))
    shared, count = attempt.folder.path, min(code.bundle.processes, launcher.processes)
    # The hosts get a copy of the round's shards, as of collected samples.
    at_hosts, copy = () if data.is_shared else launcher.shared_paths(data.paths), str(shared / names.SAMPLES)
    collected = None if data.paths[-1] in at_hosts else Path(data.paths[-1])
    if collected is not None:
        data = replace(data, samples=copy, samples_origin=data.samples) if data.samples else replace(data, path=copy)
    fork = ForkRequest(
        "trainer",
        str(shared / names.WORK),
        data.path,
        launcher.threads,
        file_bytes=min(trainer.limits.update_bytes, trainer.limits.disk_bytes),
        rank=Rank(0, count, network="open" if launcher.is_open and data.needs_approval else "sealed"),
        packages=str(shared / names.PACKAGES) if code.packages else "",
        base=str(shared / names.BASE) if code.base_for_folder else "",
        has_code=True,
        may_compile=code.limits.may_compile,
        samples=data.samples,
        device=device,
    )
    files = {
        names.CODE: code.files.code,
        names.BASE: code.files.base,
        names.ROWS: trainer.rows.newest if trainer.rows else None,
        names.PACKAGES: code.packages,
        names.SAMPLES: collected,
        names.PARAMETERS: parameters[0],
        names.CARRIED: parameters[1],
    }
    order = RankInstructions(
        __version__, fork, at_hosts, replace(trainer.prepared, data=data), request, trainer.samples
    )
    try:
        launched = LaunchedRound(attempt, trainer, advanced)
        await launched.queue(order, files, launcher.wait_s)
        yield launched
    except OSError as error:
        raise HostsFailed(f"cannot use the shared directory {launcher.folder}", why=str(error)) from None
    except HostsFailed:
        await trainer.end()  # the hosts may have seen newer data than it has
        raise
    except Interrupted:
        raise
    except AttemptFailed as error:
        raise (error if error.is_final else trainer.filtered(error)) from None
    finally:
        await shield(asyncio.to_thread(attempt.close))
