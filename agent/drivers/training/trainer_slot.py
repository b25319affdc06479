"""What a site holds for a job between two requests to its trainer."""

import asyncio
from dataclasses import dataclass, field

from agent.drivers.training.attempt_clock import AttemptClock
from agent.drivers.training.early_attempts import EarlyAttempt
from agent.drivers.training.trainer_client import JobTrainer


@dataclass(slots=True)
class TrainerSlot:
    """A job's trainer. ``lock`` is held while it starts or works."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    trainer: JobTrainer | None = None
    used: int = 0
    memory_bytes: int | None = None
    """The limit with which the trainer was started."""
    early: EarlyAttempt | None = None
    can_begin_early: bool = True
    """False once an early attempt has lacked memory: each further one would cost the job its optimizer again."""
    clock: AttemptClock = field(default_factory=AttemptClock)
    gate_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """With ``overlap``, it is held instead of ``lock`` while an update is checked and passes the gate."""

    async def end_early(self) -> None:
        """Drop the early attempt, if there is one that was not taken over. Requires ``lock``."""
        if self.early is not None:
            try:
                await self.early.end()
                self.can_begin_early = self.can_begin_early and not self.early.lacked_memory
            finally:
                self.early = None

    async def end(self) -> None:
        """End the trainer, whatever it does."""
        if self.early is not None:
            await self.early.kill()
        if self.trainer is not None:
            await self.trainer.end()
