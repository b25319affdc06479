"""The program that the engine runs once for each rank: ``python -m agent.drivers.launcher_rank FOLDER``.

It does on a host what the control process does on the agent's machine: it starts a confined trainer, and sends it the
requests of one round. This process runs none of the job's code, so that code cannot keep it from ending the trainer.
"""

import asyncio
import os
import shutil
import socket
import sys
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, TypeVar

from agent import __version__
from agent.drivers.processes.files_passed_to_workers import opened
from agent.drivers.system.clock import monotonic_s
from agent.drivers.training.fork_server_client import ForkServerClient
from agent.drivers.training.trainer_client import WAITING_LOOKS, check_confined
from agent.drivers.training.worker_process import WorkerProcess
from agent.features.launcher.logic import launched_ranks as names
from agent.features.launcher.logic.launched_ranks import MESSAGE_BYTES_MAX, SILENT_S_MAX, RankInstructions, RankState
from agent.foundation.errors import Malformed
from agent.logic.training.trainer_messages import (
    AttemptFailed,
    LoadReply,
    LoadRequest,
    OutOfMemory,
    PrepareReply,
    RequestFailed,
    TrainerReady,
    TrainReply,
    UseReply,
    UseRequest,
)
from agent.wire.messagepack_codec import pack, unpack

ReplyT = TypeVar("ReplyT")

RANK_VARIABLES: Final = ("RANK", "JOB_COMPLETION_INDEX", "OMPI_COMM_WORLD_RANK", "SLURM_PROCID")
"""In this order, because torchrun and mpirun may themselves run under Slurm."""
LOCAL_RANK_VARIABLES: Final = ("LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_RANK", "SLURM_LOCALID")
PASSED_ON: Final = ("GLOO_", "NCCL_", "TORCH_NCCL_", "CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER", "LD_LIBRARY_PATH")
"""Variables that the trainer gets. The rest of the environment may hold the engine's tokens."""
LOOK_S, BEAT_S = 0.1, 1.0
REQUEST_S_MAX: Final = 1e6
"""Longer than ``[training.code] minutes`` can be; the agent enforces that limit."""
REASON_CHARS_MAX: Final = 1000


class HostRank:
    """One rank of one attempt."""

    def __init__(self, folder: Path, number: int) -> None:
        """``folder``: the attempt's."""
        self._folder, self._number = folder, number
        self._state = RankState(socket.gethostname(), __version__)
        self._may_go = asyncio.Event()
        self._has_run_code = False

    async def run(self) -> bool:
        """Work until the agent says that the attempt is over; return whether the attempt has succeeded."""
        order = None
        with suppress(Malformed):  # of another version
            order = unpack(RankInstructions, (self._folder / names.ORDER).read_bytes(), MESSAGE_BYTES_MAX)
        if order is None or order.version != __version__:
            return await self._follow_agent()
        self._report(missing=tuple(dataset for dataset in order.datasets if not os.access(dataset, os.R_OK)))
        working = asyncio.create_task(self._work(order))
        try:
            return await self._follow_agent()
        finally:
            working.cancel()
            await asyncio.gather(working, return_exceptions=True)

    def _report(self, **changes: Any) -> None:
        self._state = replace(self._state, **changes)
        (self._folder / names.STATE.format(self._number)).write_bytes(pack(self._state))

    async def _follow_agent(self) -> bool:
        heard, heard_at, beat_at = "", monotonic_s(), 0.0
        while (now := monotonic_s()) - heard_at < SILENT_S_MAX:
            if now >= beat_at:
                self._report(beat=self._state.beat + 1)
                beat_at = now + BEAT_S
            if (text := (self._folder / names.PHASE).read_text()) and text != heard:
                heard, heard_at = text, now
            if heard.startswith((names.DONE, names.ENDED)):
                return heard.startswith(names.DONE)
            if heard.startswith(names.GO):
                self._may_go.set()
            await asyncio.sleep(LOOK_S)
        shutil.rmtree(self._folder, ignore_errors=True)  # the agent's machine is down, and cannot do that
        return False

    async def _work(self, order: RankInstructions) -> None:
        await self._may_go.wait()
        wanted = order.fork
        fork_server = ForkServerClient(
            folder=self._folder / f"fork-server-{self._number}",
            python=sys.executable,
            threads=wanted.threads,
            kept_s=0.0,
            device=wanted.device,
            environment={name: text for name, text in os.environ.items() if name.startswith(PASSED_ON)},
        )
        rank = replace(wanted.rank, number=self._number, local=_from_environment(LOCAL_RANK_VARIABLES) or 0)
        trainer = None
        try:
            try:
                log = self._folder / names.LOG.format(self._number)
                trainer = await fork_server.start(replace(wanted, rank=rank), log)
                self._report(ready=TrainerReady(trainer.runtime, trainer.sandbox, trainer.device, trainer.passed_over))
                await self._train(order, trainer)
            except Exception as error:  # noqa: BLE001 - otherwise the agent would wait until its time limit
                # A trainer that was killed may have lacked memory too, but only the engine knows that.
                is_told = isinstance(error, AttemptFailed) and trainer is not None and trainer.is_alive
                is_memory = is_told and isinstance(error, OutOfMemory)
                summary, fault = getattr(error, "summary", ""), getattr(error, "fault", None)
                self._report(
                    failure=RequestFailed(str(error)[:REASON_CHARS_MAX], summary, fault=fault, is_memory=is_memory),
                    is_of_host=not (is_told and self._has_run_code),
                )
            # The trainer stays until the end, because other ranks would take its closed connections for a failure.
            await asyncio.Event().wait()
        finally:
            await fork_server.close()

    async def _train(self, order: RankInstructions, trainer: WorkerProcess) -> None:
        if order.prepare is None or order.train is None:
            return
        check_confined(trainer.sandbox)
        trainer.idle_looks = WAITING_LOOKS
        code, rows = self._existing(names.CODE, names.BASE), self._existing(names.ROWS)
        rows = [Path(os.devnull), *rows] if rows else []  # only the agent writes the list of rows
        found = await self._ask(trainer, replace(order.prepare, row_files=len(rows)), PrepareReply, *code, *rows)
        if found.samples != order.samples:
            raise AttemptFailed(f"it finds {found.samples} rows to train on, and the agent {order.samples}")
        self._has_run_code = True
        await self._ask(trainer, LoadRequest(), LoadReply)
        reply = await self._ask(trainer, order.train, TrainReply, *self._existing(names.PARAMETERS, names.CARRIED))
        has_gpu = trainer.device != "cpu" or bool(trainer.passed_over)
        self._report(use=await self._ask(trainer, UseRequest(has_gpu), UseReply), reply=reply)

    def _existing(self, *wanted: str) -> list[Path]:
        present = {path.name for path in self._folder.iterdir()}
        return [self._folder / name for name in wanted if name in present]

    async def _ask(self, trainer: WorkerProcess, request: object, expect: type[ReplyT], *files: Path) -> ReplyT:
        with ExitStack() as stack:
            given = [
                stack.enter_context(file.open("wb")).fileno()
                if file.is_char_device()
                else stack.enter_context(opened(file))
                for file in files
            ]
            return await trainer.ask(
                request,
                given,
                expect=expect,
                timeout_s=REQUEST_S_MAX,
                advanced=lambda progress: self._report(progress=progress),
            )


def _from_environment(variables: tuple[str, ...]) -> int | None:
    return next((int(os.environ[name]) for name in variables if os.environ.get(name, "").isdecimal()), None)


def main() -> None:
    """Run one rank; the exit status is 0 if the attempt has succeeded."""
    folder, number, host = Path(sys.argv[1]), _from_environment(RANK_VARIABLES), socket.gethostname()
    if number is None:
        sys.exit(f"{host}: the launcher must give each rank its number in one of {', '.join(RANK_VARIABLES)}")
    try:
        if (folder / names.STATE.format(number)).read_bytes():
            sys.exit(f"{host}: the launcher has started rank {number} twice")
        sys.exit(0 if asyncio.run(HostRank(folder, number).run()) else 1)
    except OSError as error:
        sys.exit(
            f"{host}: rank {number} cannot use {error.filename}: {error.strerror}. The attempt is over, the launcher"
            " has started too many ranks, or this host does not share the directory with the agent's user"
        )
