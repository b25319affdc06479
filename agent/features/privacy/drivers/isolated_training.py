"""Trains a round of a job whose privacy must hold against its own code: ``unit = "shard"`` or ``"site"``.

The job's warm trainer only reads the data, and never runs the code. Each shard, or the whole site, gets a new process
with a new folder and log, which are gone before the next one starts. Its parameters go to the gate, and nothing else
that it says is used. In particular its failure counts as no change, because code could fail on purpose when it meets a
certain row.
"""

import asyncio
import itertools
import secrets
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from agent.drivers.processes.files_passed_to_workers import opened
from agent.drivers.processes.job_logs import end_of, shorten
from agent.drivers.training.private_round import READER, WEIGHT, PrivateRound
from agent.drivers.training.trainer_client import PREPARE_S_MAX
from agent.features.privacy.logic.budget.noise_shares import range_problem
from agent.features.privacy.logic.budget.plan import plan_for
from agent.logic.training.parameter_header import LENGTH_BYTES
from agent.logic.training.trainer_messages import (
    SILENCE_S_MIN,
    AttemptFailed,
    LocalData,
    Plan,
    PrepareReply,
    ShardRequest,
    TrainProgress,
    TrainReply,
    TrainRequest,
)
from agent.wire.catalog_documents import Job

SHARD = "shard"
"""The single file that holds the current shard's rows. With a file per shard, sizes would reveal other rows."""
JOINED = "parts"
JOINED_BYTES_MAX = 2 << 30
"""Largest size of all shards' parameters together. Noise ruins a model long before it reaches this size."""
LOG_BYTES = 4000
"""Each round adds exactly this many bytes to the job's log.

The sandbox does not hide a file's size, so one shard could otherwise use the size to signal to later shards.
"""
HALF_DONE_S = 60


class IsolatedRound(PrivateRound):
    """One round at this site."""

    @staticmethod
    def make_plan(job: Job, rows: int) -> Plan:
        """See ``PrivateRound``."""
        return plan_for(job, rows)

    def check_range(self) -> None:
        """See ``PrivateRound``."""
        if problem := range_problem(self.job):
            raise AttemptFailed(problem, summary=problem, cause="code")

    async def train(self, request: TrainRequest, base: Path, advanced: Callable[[TrainProgress], object]) -> Path:
        """Train from ``base``; return a file with the values of each part's parameters in turn, for the gate alone.

        Raises:
            AttemptFailed: the reader failed, or the model is too large for so many shards.
        """
        ticking = asyncio.create_task(_tick(advanced))
        try:
            return await self._train(request, base)
        finally:
            ticking.cancel()

    async def _train(self, request: TrainRequest, base: Path) -> Path:
        parts, joined, key = self.job.privacy.parts, self.folder / JOINED, secrets.token_bytes(32)
        size = await asyncio.to_thread(_value_bytes, base)
        if parts > 1 and parts * size > JOINED_BYTES_MAX:
            what = f"{parts} shards of this model take more than {JOINED_BYTES_MAX >> 30} GiB"
            mend = 'use fewer shards, share fewer parameters, or use unit = "record"'
            raise AttemptFailed(what, mend=mend, summary=what, cause="code")
        await asyncio.to_thread(joined.write_bytes, b"")
        failures: list[AttemptFailed] = []
        printed = b""
        for number in range(parts):
            name, update = f"part-{secrets.token_hex(8)}", base
            data = self.reader.data if parts == 1 else await self._shard(number, key)
            try:
                try:
                    update = await self._attempt(data, name, request, base) if data else base
                except AttemptFailed as error:
                    failures.append(error)
                await asyncio.to_thread(_append_end, update, size, joined)
            finally:
                last = await asyncio.to_thread(self._remove, name)
            printed = last if update == base or not failures else printed  # a traceback stays
            if failures and self.is_trial:
                break
        summary = f"round {request.round}: {len(failures)} of {parts} parts failed"
        summary += f", and count as no change: {failures[-1]}" if failures else ""
        if failures or printed or not self.is_trial:
            await asyncio.to_thread(self._log, printed, summary)
        if failures and self.is_trial:
            raise failures[0]
        if not all(worker.is_alive for worker in self.reader.workers):
            raise AttemptFailed("the job was released while it trained")
        self.note_failed(len(failures))
        return joined

    async def _shard(self, number: int, key: bytes) -> LocalData | None:
        """Have a shard written; None if no row falls into it."""
        request = ShardRequest(number, key, SHARD)
        written = await self.reader.ask(request, expect=PrepareReply, timeout_s=PREPARE_S_MAX)
        data = LocalData(str(self.folder / READER / SHARD), part=number, is_shard=True)
        return data if written.samples else None

    async def _attempt(self, data: LocalData, name: str, request: TrainRequest, base: Path) -> Path:
        """Return the trained parameters, which no process can change any more."""
        silence_s = max(self.job.round_timeout_s, SILENCE_S_MIN)
        request = replace(request, room_bytes=0)  # it tells the size of the last shard
        async with self.start(data, name) as trainer:
            with opened(base) as descriptor:
                await trainer.ask(request, [descriptor], expect=TrainReply, timeout_s=silence_s)
        update = self.result(request.file, name)
        await trainer.check_update(update, base, has_controls=False)
        return update

    def _remove(self, name: str) -> bytes:
        """Delete a part's folder and log; return the end of the log."""
        log = self.folder / f"{name}.log"
        printed = end_of(log)[-LOG_BYTES:]
        log.unlink(missing_ok=True)
        shutil.rmtree(self.folder / name, ignore_errors=True)
        return printed

    def _log(self, printed: bytes, summary: str) -> None:
        log, text = self.folder / "work.log", printed.decode(errors="replace") + summary
        with suppress(OSError), log.open("ab") as file:  # unless the disk is full
            file.write(text.encode("ascii", "backslashreplace")[-LOG_BYTES:].ljust(LOG_BYTES) + b"\n")
        shorten(log)


async def _tick(advanced: Callable[[TrainProgress], object]) -> None:
    """Report a progress that follows only the clock. The real one would let others time each shard."""
    for seconds in itertools.count(1):
        advanced(TrainProgress(seconds / (seconds + HALF_DONE_S), WEIGHT, is_guess=True))
        await asyncio.sleep(1)


def _value_bytes(parameters: Path) -> int:
    with parameters.open("rb") as file:
        header = int.from_bytes(file.read(LENGTH_BYTES), "little")
    return max(0, parameters.stat().st_size - LENGTH_BYTES - header)


def _append_end(source: Path, size: int, joined: Path) -> None:
    with source.open("rb") as file, joined.open("ab") as out:
        file.seek(max(0, source.stat().st_size - size))
        shutil.copyfileobj(file, out)
