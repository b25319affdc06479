"""Keeps the engine of one model running, and tells the control process how it is."""

import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final

from agent.features.model_servers.logic.engine_capacity import CapacityEstimate
from agent.features.model_servers.workers.engines.engine_adapters import EngineAdapters
from agent.features.model_servers.workers.engines.engine_process import END_S, HEALTH_S_MAX, EngineProcess
from agent.features.model_servers.workers.engines.request_gate import RequestGate
from agent.foundation.backoff import Backoff
from agent.foundation.errors import AtollError
from agent.foundation.memory_shortage import Shortage, find_shortage
from agent.wire.worker_messages import EngineCapacity, EngineStarts, ModelLoaded
from agent.workers.runtime.control_channel import TEXT_CHARS_MAX, refusal, start_thread
from agent.workers.runtime.gpu_duties import DUTIES

LOOK_S: Final = 0.25
CHECK_EVERY_S: Final = 5.0
"""A request that fails has the engine checked at once."""
LOAD_EVERY_S: Final = 1.0
RESTART: Final = Backoff(first_s=0.5, max_s=60.0)
STEADY_S: Final = 300.0
"""After an engine has run this long, the pauses before its restarts begin anew."""
FAILED_STARTS_MAX: Final = 3
"""Of an engine that has run before. The memory of the one before it may not be free yet."""
DRAIN: Final = Backoff(first_s=5.0, max_s=320.0)
"""A busy engine may never be idle for a planned restart. After each wait for that in vain, new requests are held back
for as long again, so that ever longer answers can end."""


class EngineSupervisor:
    """One thread runs ``run``; any thread may call the rest."""

    def __init__(
        self,
        process: EngineProcess,
        gate: RequestGate,
        adapters: EngineAdapters,
        report: Callable[[object], object],
        on_open: Callable[[int], None],
    ) -> None:
        """``report`` tells the control process. ``on_open`` gets the number of each start that takes requests."""
        self._on_open = on_open
        self._process = process
        self._engine = process.engine
        self._gate = gate
        self._adapters = adapters
        self._report = report
        self.is_in_doubt = threading.Event()
        """Set it to have the engine checked at once."""
        self._hung_start = 0
        self._symptom = ""
        self._progress = ""
        self._capacity = CapacityEstimate(1)

    def run(self, loaded: ModelLoaded) -> None:
        """Start the engine again and again, until it fails to load the model; then the site checks the files."""
        start_thread("load", self._follow_load)
        ends = -1
        while True:
            try:
                placed = self._start(loaded)
            except (AtollError, OSError) as error:
                self._process.stop()
                self._report(refusal(loaded.key, error))
                return
            started_at = time.monotonic()
            self._capacity = CapacityEstimate(placed.requests)
            self._gate.open()
            self._on_open(self._gate.starts)
            self._report(placed)
            if not (trouble := self._watch()):
                self._process.stop()
                continue
            self._gate.close()
            if self._process.is_stopped_for_good:
                return
            self._report_end(trouble)
            ends = 0 if time.monotonic() > started_at + STEADY_S else ends + 1
            time.sleep(RESTART.pause_s(ends))

    def note_progress(self, progress: str) -> None:
        """Take what the engine has printed of its load."""
        if progress != self._progress:
            self._progress = progress
            self._report(EngineStarts(f"{self._engine.label} is starting: {progress}"[:TEXT_CHARS_MAX]))

    def note_hang(self, start: int, symptom: str) -> None:
        """Have this start of the engine ended, although it may still pass its health check."""
        self._symptom = symptom
        self._hung_start = max(self._hung_start, start)
        self.is_in_doubt.set()

    def has_lost(self, start: int) -> bool:
        """As ``ManagedServer.has_lost``."""
        if self._gate.is_open_for(start) and start != self._hung_start and self._process.is_healthy():
            return not self._gate.is_open_for(start)
        self.is_in_doubt.set()
        return True

    def _start(self, loaded: ModelLoaded) -> ModelLoaded:
        failures = 0
        while True:
            starting = self._adapters.begin_start()
            try:
                self._process.start([held.adapter for held in starting])
            except AtollError as error:
                # Only an engine that has run before shows that new adapters are to blame.
                if self._gate.starts and self._adapters.refuse_new(starting, error):
                    continue
                failures += 1
                if not self._gate.starts or failures == FAILED_STARTS_MAX:
                    raise
                time.sleep(RESTART.pause_s(failures))
            else:
                requests, context = self._engine.count_requests(), self._engine.context_tokens
                placed = self._engine.describe_load(replace(loaded, requests=requests, context_tokens=context))
                self._adapters.end_start(starting)
                return placed

    def _watch(self) -> str:
        """Wait until the engine has failed, and say how; return nothing once it is idle for a planned restart."""
        check_at = time.monotonic() + CHECK_EVERY_S
        drains, drain_at = 0, 0.0
        while True:
            if self.is_in_doubt.wait(LOOK_S) or time.monotonic() >= check_at:
                self.is_in_doubt.clear()
                if trouble := self._find_trouble():
                    return trouble
                check_at = time.monotonic() + CHECK_EVERY_S
            why = "it has new adapters" if self._adapters.needs_restart else self._engine.why_restart()
            if not why:
                continue
            drain_at = drain_at or time.monotonic() + DRAIN.first_s
            drain_s = 0.0
            if time.monotonic() >= drain_at:
                drain_s = DRAIN.pause_s(drains)
                drains += 1
                drain_at = time.monotonic() + 2 * drain_s
            if self._gate.close_when_idle(LOOK_S, drain_s=drain_s):
                _log(f"{self._engine.label} starts again, because {why}")
                return ""

    def _find_trouble(self) -> str:
        if self._hung_start == self._gate.starts:
            return self._symptom
        asked_at = time.monotonic()
        if self._process.is_healthy():
            return ""
        self._gate.close()
        if time.monotonic() >= asked_at + HEALTH_S_MAX:
            return "does not answer"
        if self._process.has_told_crash:
            return "has crashed"
        return "has ended" if self._process.await_end() else "says that it has failed"

    def _report_end(self, trouble: str) -> None:
        # The verdict must not wait for the end: after a few silent seconds, a gateway also asks another site.
        self._process.begin_stop()
        crashed_at = self._process.find_crash()
        self._end_if_gpu_failed()
        # All its requests must be known as lost. Besides, the next engine may number its adapters differently.
        self._gate.close_when_idle(END_S)
        self._gate.judge(crashed_at)
        end = self._process.stop()
        how = f"has ended ({end})" if trouble == "has ended" else trouble
        reason = f"{self._engine.label} {how}, and is started again"
        _log(reason)
        self._progress = ""
        self._report(EngineStarts(reason, is_after_end=True))

    def _end_if_gpu_failed(self) -> None:
        if find_shortage(self._engine.find_fault()) is Shortage.GPU:
            DUTIES.count_shortage()
        DUTIES.end_if_broken()

    def _follow_load(self) -> None:
        """Give the engine as many requests as it runs, so that the others wait where routing sees them."""
        while True:
            time.sleep(LOAD_EVERY_S)
            capacity = self._capacity
            before = capacity.requests
            with suppress(AtollError):
                if self._gate.starts and (load := self._engine.read_load(self._process.server)) is not None:
                    capacity.take(load)
            if capacity.requests != before:
                self._report(EngineCapacity(capacity.requests))


def _log(text: str) -> None:
    with suppress(OSError):  # the disk may be full
        print(f"atoll: {text}", file=sys.stderr, flush=True)  # noqa: T201 - the model's log
