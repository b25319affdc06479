"""Runs the worker process of a feature only while the feature has work for it."""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from typing import Any

from agent.daemon.core.findings import Finding
from agent.drivers.processes.child_process import Callbacks, ChildProcess
from agent.drivers.system.clock import monotonic_s
from agent.foundation.frozen_struct import Struct
from agent.wire.answers.status import Process

_ENVIRONMENT = {"OPENBLAS_NUM_THREADS": "1"}
"""numpy would start a thread for each core, which these workers never use."""


class Demand(Struct):
    """What a feature wants of its worker now."""

    settings: bytes | None
    """None if the worker should not run."""
    recheck_s: float | None
    """When to ask the feature again; None: only after ``follow``."""


class OnDemandWorker:
    """Starts, configures and stops one worker."""

    def __init__(
        self,
        name: str,
        module: str,
        callbacks: Callbacks,
        demand: Callable[[], Demand],
        clean_up: Callable[[], None],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        """``clean_up`` is called whenever no worker is wanted and none runs any more, also at the start."""
        self._name = name
        self._module = module
        self._callbacks = callbacks
        self._demand = demand
        self._clean_up = clean_up
        self._spawn = spawn
        self.process: ChildProcess | None = None
        self._changed = asyncio.Event()
        self._is_closed = False

    def follow(self, _: object = None) -> None:
        """Take note that the demand may have changed."""
        self._changed.set()

    async def run(self) -> None:
        """Keep the worker as the feature demands, until ``close``."""
        while not self._is_closed:
            self._changed.clear()
            demand = self._demand()
            if demand.settings is None:
                await self._stop()
                self._clean_up()
            elif self.process is None:
                self.process = ChildProcess(self._name, self._module, demand.settings, self._callbacks, _ENVIRONMENT)
                self._spawn(self.process.run())
            else:
                self.process.configure(demand.settings)
            with suppress(TimeoutError):
                async with asyncio.timeout(demand.recheck_s):
                    await self._changed.wait()

    async def close(self) -> None:
        """Stop the worker for good."""
        self._is_closed = True
        await self._stop()

    def processes(self) -> list[Process]:
        """Return its row for ``atoll status``, if it runs."""
        return [] if self.process is None else [self.process.status()]

    def checks(self) -> Iterator[Finding]:
        """Report a worker that has ended recently. The finding's code is its name, with hyphens."""
        if self.process is not None and (why := self.process.unsteady(monotonic_s())):
            yield Finding(self._name.replace(" ", "-"), "problem", f"the {self._name} is {why}", "see atoll logs")

    async def _stop(self) -> None:
        if self.process is not None:
            await self.process.stop()
            self.process = None
