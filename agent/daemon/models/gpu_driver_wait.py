"""Gives workers their GPU if its driver becomes ready only after they have started.

A confined worker cannot start a driver. So a short process tries it after growing pauses, and when that succeeds, the
workers that wait for it are replaced.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from agent.daemon.models.worker_plan import DEVICE
from agent.daemon.models.worker_process import WorkerProcess
from agent.drivers.processes.child_process import bare_environment
from agent.drivers.system.python_command import module_command
from agent.drivers.system.short_process import run_process_async
from agent.foundation.backoff import Backoff
from agent.wire.worker_messages import DriverStep
from agent.wire.worker_settings import GPU_START_S_MAX

PAUSE: Final = Backoff(first_s=2.0, max_s=30.0)
FUTILE_MAX: Final = 3
"""If the driver works at the first try this often in a row, the workers fail for another reason, and are left alone."""

_log = logging.getLogger("atoll.processes")


class Probe(NamedTuple):
    """What a worker waits for."""

    step: DriverStep
    gpus: str
    """Its own ``CUDA_VISIBLE_DEVICES``; empty: that of the agent."""


async def try_driver(probe: Probe) -> bool:
    """Return whether the step works now in a new process."""
    environment = bare_environment()
    if probe.gpus:
        environment[DEVICE] = probe.gpus
    command = module_command("agent.workers.sandbox.cuda_driver", probe.step)
    outcome = await run_process_async(command, GPU_START_S_MAX, env=environment)
    return not outcome.failure


class GpuDriverWait:
    """Runs one task for each ``Probe`` that workers wait for."""

    def __init__(
        self,
        workers: Callable[[], Iterable[WorkerProcess]],
        on_replaced: Callable[[], None],
        spawn: Callable[..., "asyncio.Task[object]"],
    ) -> None:
        self._workers = workers
        self._on_replaced = on_replaced
        self._spawn = spawn
        self._tasks: dict[Probe, asyncio.Task[object]] = {}
        self._futile = Counter[Probe]()

    def watch(self, worker: WorkerProcess) -> None:
        """Begin to try the driver, if the worker's latest reading says that it waits for it."""
        probe = _probe_of(worker)
        if probe.step and probe not in self._tasks:
            self._tasks[probe] = self._spawn(self._retry(probe))

    def stop(self) -> None:
        """Try no more."""
        for task in self._tasks.values():
            task.cancel()

    async def _retry(self, probe: Probe) -> None:
        while await self._wait_for_driver(probe):
            _log.info("the GPU's driver works now, so the workers that have started without it are replaced")
            await asyncio.gather(*(worker.replace() for worker in self._waiting(probe)))
            self._on_replaced()
            if not self._waiting(probe):
                break
        del self._tasks[probe]

    async def _wait_for_driver(self, probe: Probe) -> bool:
        """Wait until the step works; return whether new workers are worth trying."""
        self._futile[probe] += 1
        pause_s = PAUSE.first_s
        await asyncio.sleep(pause_s)
        while not await try_driver(probe):
            self._futile[probe] = 0
            pause_s = PAUSE.next_s(pause_s)
            await asyncio.sleep(pause_s)
        return self._futile[probe] <= FUTILE_MAX

    def _waiting(self, probe: Probe) -> list[WorkerProcess]:
        return [worker for worker in self._workers() if _probe_of(worker) == probe]


def _probe_of(worker: WorkerProcess) -> Probe:
    return Probe(worker.gpu.awaits, worker.visible_gpus)
