"""Lets requests wait at a site whose engine has ended, for as long as that is better than another site."""

import asyncio
from collections.abc import Callable, Mapping

from agent.daemon.models.worker_process import WorkerProcess
from agent.drivers.system.clock import monotonic_s
from agent.wire.worker_messages import ReleaseRequests

LOOK_S = 1.0
"""Another site may begin to serve the model meanwhile."""


class EngineOutage:
    """The time from the end of one model's engine until it has loaded the model again."""

    def __init__(
        self, find_patience: Callable[[list[bytes]], Mapping[bytes, float]], withdraw: Callable[[str], None]
    ) -> None:
        """``find_patience`` returns how long requests for each model wait. ``withdraw`` is called when none does."""
        self._find_patience = find_patience
        self._withdraw = withdraw
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, worker: WorkerProcess, keys: list[bytes], reason: str) -> None:
        """Note that the worker holds the requests for these models."""
        self.end()
        self._look(worker, keys, reason, monotonic_s())

    def end(self) -> None:
        """Note that the engine is back."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _look(self, worker: WorkerProcess, keys: list[bytes], reason: str, began_at: float) -> None:
        waited_s = monotonic_s() - began_at
        patience = self._find_patience(keys)
        if released := tuple(key for key in keys if patience[key] <= waited_s):
            worker.post(ReleaseRequests(released, reason))
        if waiting := [key for key in keys if patience[key] > waited_s]:
            self._timer = asyncio.get_running_loop().call_later(LOOK_S, self._look, worker, waiting, reason, began_at)
        else:
            self._timer = None
            self._withdraw(reason)
