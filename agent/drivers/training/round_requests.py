"""Asks a trainer to train, within the job's time limits."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

from agent.drivers.processes.files_passed_to_workers import opened
from agent.drivers.training.early_attempts import Advanced, EarlyAttempt
from agent.drivers.training.trainer_client import JobTrainer, ReplyT
from agent.logic.training.trainer_messages import SILENCE_S_MIN, MergeRequest, TrainingTooLong, TrainReply, TrainRequest
from agent.wire.catalog_documents import Job


async def ask_to_merge(
    job: Job, early: EarlyAttempt, request: TrainRequest, base: Path, advanced: Advanced
) -> TrainReply:
    """Let a paused early attempt go on as the attempt of this request."""
    with opened(base) as descriptor:
        early.hand_over()
        merge = MergeRequest(request.file, request.evaluates)
        return await ask_to_train(job, early.trainer, merge, [descriptor], TrainReply, advanced, early.used_s)


async def ask_to_train(
    job: Job,
    trainer: JobTrainer,
    request: TrainRequest | MergeRequest,
    descriptors: Sequence[int],
    expect: type[ReplyT],
    advanced: Advanced,
    used_s: float = 0.0,
) -> ReplyT:
    """Send a request that trains; ``used_s``: what an earlier one has taken of the same round."""
    async with time_for_round(job, used_s):
        timeout_s = max(job.round_timeout_s, SILENCE_S_MIN)
        return await trainer.ask(request, descriptors, expect=expect, timeout_s=timeout_s, advanced=advanced)


@contextlib.asynccontextmanager
async def time_for_round(job: Job, used_s: float = 0.0) -> AsyncIterator[None]:
    """End training that takes longer than the job's ``round_s_max``, of which it has used some already."""
    limit = asyncio.timeout(job.round_s_max - used_s if job.round_s_max else None)
    try:
        async with limit:
            yield
    except TimeoutError:
        if not limit.expired():
            raise
        what = f"training for a round takes longer than {job.round_s_max:g} s"
        raise TrainingTooLong(
            what,
            why=f"the job's round_timeout_s is {job.round_timeout_s:g}",
            mend="submit it again with a longer one, or without",
            summary=what,
        ) from None
