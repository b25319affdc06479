"""Runs the site's machine: passes it events with the time, and carries out its effects in order.

Effects that follow a ``Persist`` in a list wait until it is committed. Waiting lists are carried out
first in, first out, and their rows are committed together. Gossip does not wait, because it promises
nothing. Rows that the disk refuses are written later (``agent.daemon.core.failed_disk_writes``).
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any

from agent.daemon.core.effect_runner import EffectRunner
from agent.daemon.core.failed_disk_writes import DiskWrite, WriteBacklog, is_promise
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.cpu_starvation import CpuWait
from agent.drivers.telemetry.event_loop_lag import EventLoopLag
from agent.foundation.database_write_requests import Write
from agent.foundation.errors import AtollError, StoreFault
from agent.foundation.state_machine_interface import NEVER, Woke
from agent.logic.federation.state import events as job
from agent.logic.membership.events import LoopLagged, SendGossip
from agent.logic.site.site import Site
from agent.logic.site.site_events_and_effects import Ask, BlobStored, CallEnded, SiteEffect, SiteEvent

LAG_REPORTED_MIN_S = 0.2
"""Shorter delays of a timer are normal on a loaded machine, and are not reported."""
STARVED_SHARE, STARVED_CHECK_S = 0.5, 1.0
"""A process that waits for a processor during more than this share of a second cannot keep up, even if each of its
timers is only a little late."""
TICK_S = 0.001
"""Shortest time between two wake-ups of the machine."""
BACKLOG_MAX = 10_000
"""Lists of effects that may wait for the disk; only reached if the disk hangs."""
WRITE_RETRY_S = 1.0
"""How often refused rows are tried again; the operator may have freed space."""

_log = logging.getLogger("atoll.site")


class Driver:
    """Connects one site's machine with the database and the effect runner."""

    def __init__(
        self, site: Site, commit: Callable[[Sequence[Write]], Awaitable[None]], effect_runner: EffectRunner
    ) -> None:
        """``effect_runner`` carries out all effects but database writes, and feeds results back."""
        self.site = site
        self._commit = commit
        self._effect_runner = effect_runner
        self._backlog: deque[list[SiteEffect]] = deque()
        self._writing: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[Any]] = set()
        self._write_backlog = WriteBacklog()
        self._retrying: asyncio.TimerHandle | None = None
        self._is_stopped = False
        self._cpu_wait, self._cpu_checked_at = CpuWait(), monotonic_s()
        self._reported_s = 0.0
        """Lag that the machine was told of since the last check."""
        self.lag = EventLoopLag("atoll_control_loop_lag_seconds", "Delay of the control process's timers")
        """Measured with the machine's own timer, so that the process need not wake for it."""
        self.fault = ""
        """Why the disk refuses writes, for ``atoll status``; empty if it accepts them."""
        effect_runner.connect(self.feed, self.spawn, site.held)

    def start(self) -> None:
        """Set the first timer."""
        self._rearm()

    def feed(self, event: SiteEvent) -> None:
        """Give the machine an event, and carry out the effects."""
        if self._is_stopped:
            return
        now = monotonic_s()
        self._report_lag(now)
        self._take(self.site.step(event, now))
        self._rearm()

    def _take(self, effects: list[SiteEffect]) -> None:
        waiting: list[SiteEffect] = []
        for effect in effects:
            if isinstance(effect, SendGossip):
                self._effect_runner.perform(effect)
            else:
                waiting.append(effect)
        if not waiting:
            return
        needs_disk = any(isinstance(effect, DiskWrite) for effect in waiting)
        is_blocked = bool(self._write_backlog) and any(is_promise(effect) for effect in waiting)
        if needs_disk or is_blocked or self._backlog or self._writing is not None:
            self._enqueue(waiting)
        else:
            for effect in waiting:
                self._effect_runner.perform(effect)

    @property
    def is_writing(self) -> bool:
        """Whether rows are on their way to the disk."""
        return self._writing is not None

    def _enqueue(self, effects: list[SiteEffect]) -> None:
        assert len(self._backlog) < BACKLOG_MAX
        self._backlog.append(effects)
        if self._writing is None:
            self._writing = self.spawn(self._write_out())

    async def _write_out(self) -> None:
        try:
            while self._backlog:
                lists = list(self._backlog)
                self._backlog.clear()
                await self._write(lists)
        finally:
            self._writing = None

    async def _write(self, lists: Sequence[list[SiteEffect]]) -> None:
        for effects in lists:
            self._write_backlog.add(effects)
        try:
            stored = await self._write_backlog.flush(self._effect_runner.store_bytes, self._commit)
        except AtollError as fault:
            self._refused(fault, lists)
            return
        if self.fault:
            _log.info("the disk accepts writes again")
            self.fault = ""
        for digest in stored.blobs:
            self.feed(BlobStored(digest))
        for effects in lists:
            for effect in effects:
                if not isinstance(effect, DiskWrite):
                    self._effect_runner.perform(effect)
        for token in stored.tokens:
            self.feed(job.Persisted(token))

    def _refused(self, fault: AtollError, lists: Sequence[list[SiteEffect]]) -> None:
        """Keep rows that the disk refused for later, and refuse all promises that depend on them.

        Other effects are carried out: the site serves, trains and gossips with a full disk.
        """
        if isinstance(fault, StoreFault) and fault.is_fatal:
            raise fault  # what is on disk is unknown, so the process must restart
        if not self.fault:
            _log.error("the disk refuses writes: %s; trying again every %.0f s", fault, WRITE_RETRY_S)
        self.fault = str(fault)
        for effects in lists:
            for effect in effects:
                if isinstance(effect, DiskWrite):
                    continue
                if not is_promise(effect):
                    self._effect_runner.perform(effect)
                elif isinstance(effect, Ask):
                    self.feed(CallEnded(effect.call, effect.site, None, str(fault)))
                else:
                    self._effect_runner.fail(effect, fault)
        if self._retrying is None:
            loop = asyncio.get_running_loop()
            self._retrying = loop.call_later(WRITE_RETRY_S, self._try_again)

    def _try_again(self) -> None:
        self._retrying = None
        if self._write_backlog:
            self._enqueue([])

    # --- time ------------------------------------------------------------------------------------
    def _rearm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        at = self.site.wake_at()
        if at != NEVER:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_at(max(at, loop.time() + TICK_S), self._wake)

    def _wake(self) -> None:
        # Read first: once told of a lag, the machine may want to wait longer.
        due_at = self.site.wake_at()
        self._report_lag(monotonic_s())
        self._report_starvation(monotonic_s())
        self._timer = None
        now = monotonic_s()
        is_early = now < due_at <= now + TICK_S  # the loop rounds its timers
        self._take(self.site.step(Woke(), due_at if is_early else now))
        self._rearm()

    def _report_lag(self, now: float) -> None:
        """Tell the machine if this process was stalled, because members may have answered meanwhile.

        Only the machine's own timer is checked: without a timer that was due, it missed nothing.
        """
        if self._timer is None:
            return
        lag_s = now - self._timer.when()
        if lag_s < 0:
            return
        self._timer.cancel()  # it is due; the caller sets the next one
        self._timer = None
        self.lag.note(lag_s)
        self._lagged(lag_s, now)

    def _report_starvation(self, now: float) -> None:
        """Tell the machine of the time that was lost waiting for a processor, as if it had been one stall."""
        since_s = now - self._cpu_checked_at
        if since_s < STARVED_CHECK_S:
            return
        waited_s = self._cpu_wait.take_s()
        if waited_s > STARVED_SHARE * since_s:
            self._lagged(waited_s - self._reported_s, now)
        self._cpu_checked_at, self._reported_s = now, 0.0

    def _lagged(self, lag_s: float, now: float) -> None:
        if lag_s > LAG_REPORTED_MIN_S:
            self._reported_s += lag_s
            self._take(self.site.step(LoopLagged(lag_s), now))

    # --- tasks and watchers ----------------------------------------------------------------------
    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Start a task; an unexpected exception in it stops the daemon."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        if self._is_stopped:
            task.cancel()
        return task

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            raise error  # reaches the loop's exception handler, which stops the daemon

    def watch(self, changed: Callable[[], None]) -> Callable[[], None]:
        """Call ``changed`` whenever a job makes progress; call the result to stop."""
        return self._effect_runner.watch_jobs(changed)

    async def stop(self) -> None:
        """Finish waiting writes, then cancel all tasks.

        Later events and tasks are dropped: the connections and the database that they need are closed next.
        """
        if self._writing is not None:
            await asyncio.wait([self._writing], timeout=1.0)
        self._is_stopped = True
        for timer in (self._timer, self._retrying):
            if timer is not None:
                timer.cancel()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
