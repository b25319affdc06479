"""The life of the control process: readiness, signals, defects, and closing what was opened.

On SIGTERM or SIGINT the site answers the requests it has begun and stops; a second signal stops it at once. An
unexpected exception ends the process with code 1, and systemd restarts it. A restart on request stops in the same way,
but systemd is not told, because the process goes on (``restart``).
"""

import asyncio
import logging
import signal
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, Self

from agent.drivers.network.harmless_exceptions import is_abandoned_failure
from agent.drivers.system import memory_tuning
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.cpu_starvation import Slowdown
from agent.drivers.system.systemd import Notifier
from agent.foundation.errors import StoreFault

REQUESTS_S_MAX = 62.0
"""Time for requests in progress when the site stops; no request may take longer. With
``GATEWAY_END_S`` and ``STOP_TIMEOUT_S`` it stays below ``STOP_S_MAX``."""
STOP_S_MAX = 75.0
"""After this time systemd kills the site: ``TimeoutStopSec`` in systemd/atoll.service. It is also
sent when the site stops, because older unit files have a shorter one."""
STOP_TIMEOUT_S = 4.0
"""After the last answer the whole site stops within 5 s."""

START_S_MAX = 120.0
"""Time for the start after a restart on request, like ``TimeoutStartSec``; systemd's watchdog waits that long."""

_log = logging.getLogger("atoll")


class Closers:
    """What is closed at the end, in reverse order of opening."""

    def __init__(self) -> None:
        self.functions: list[Callable[[], Awaitable[object]]] = []
        self.is_closed = False
        """True from when the first is called."""

    async def close(self) -> None:
        """Call all, and go on if one fails."""
        self.is_closed = True
        for closer in reversed(self.functions):
            try:
                await closer()
            except Exception:  # noqa: BLE001 - the others must be closed all the same
                _log.exception("while stopping")


class Lifecycle:
    """One run of the site, as a context manager."""

    def __init__(self) -> None:
        self.notifier = Notifier()
        self.started_at = monotonic_s()
        self.why_not_ready = "it is starting"
        """Empty once the site is ready."""
        self.exit_code = 0
        self.is_restarting = False
        """Whether the agent is to start again when it has stopped."""
        self._stopping = asyncio.Event()
        self._is_urgent = asyncio.Event()
        """Stop without waiting for requests in progress."""
        self._closers = Closers()

    async def __aenter__(self) -> Self:
        """Take over signals and unexpected exceptions."""
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(self._defect)
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self.stop)
        return self

    async def __aexit__(self, *_: object) -> None:
        """Close everything in reverse order of opening, and go on if closing something fails."""
        self._report("stopping")
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await self._closers.close()
        except TimeoutError:
            _log.warning("not everything stopped in %.0f s", STOP_TIMEOUT_S)
        if self.is_restarting:
            self.notifier.extend_timeout(START_S_MAX)
        self.notifier.close()

    def close_later(self, closer: Callable[[], Awaitable[object]]) -> None:
        """Call ``closer`` at the end, before the closers that were registered earlier."""
        self._closers.functions.append(closer)

    def reserve_closers(self) -> Closers:
        """Keep the present place in the order of closing for something that opens later."""
        reserved = Closers()
        self.close_later(reserved.close)
        return reserved

    @contextmanager
    def collect_closers(self, reserved: Closers) -> Iterator[None]:
        """Have ``close_later`` add to a reserved place. The block must not await."""
        before, self._closers = self._closers, reserved
        try:
            yield
        finally:
            self._closers = before

    def ready(self, text: str) -> None:
        """Tell systemd and the log that the site is ready, unless it is stopping already."""
        if not self._stopping.is_set():
            self.why_not_ready = ""
            memory_tuning.trim_heap()
            _log.info("%s", text)
            self.notifier.ready(text)

    async def watchdog(self) -> None:
        """Show systemd that the event loop runs."""
        every_s, slowdown = self.notifier.watchdog_every_s, Slowdown()
        while every_s:
            self.notifier.watchdog(slowdown.factor())
            await asyncio.sleep(every_s)

    @property
    def is_stopping(self) -> bool:
        """Whether the site was told to stop or to restart."""
        return self._stopping.is_set()

    def stop(self) -> None:
        """Begin to stop, and cancel a planned restart; a second call stops at once."""
        if self._stopping.is_set() and not self.is_restarting:
            self._is_urgent.set()
        self.is_restarting = False
        self._stopping.set()

    def restart(self) -> None:
        """Begin to stop, and then start again; clients wait meanwhile. It does nothing if the site is stopping."""
        if not self._stopping.is_set():
            self.is_restarting = True
            self._stopping.set()

    def _report(self, status: str) -> None:
        if self.is_restarting:
            self.notifier.status(f"restarting: {status}")
        else:
            self.notifier.stopping(status)

    async def wait_for_stop(self) -> bool:
        """Wait until the site is to stop; returns False if that is because of a defect."""
        await self._stopping.wait()
        return self.exit_code == 0

    async def complete(self, requests: Coroutine[Any, Any, None]) -> None:
        """Wait for the requests in progress; a second signal ends the wait."""
        self._report("finishing the requests in progress")
        self.notifier.extend_timeout(STOP_S_MAX)
        tasks = {asyncio.create_task(requests), asyncio.create_task(self._is_urgent.wait())}
        _, others = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in others:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _defect(self, _: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Stop the site after an unexpected exception in a callback, which asyncio would only log."""
        error = context.get("exception")
        if isinstance(error, (ConnectionError, TimeoutError, asyncio.CancelledError)):
            _log.debug("a connection ended: %s", context.get("message"))
            return
        if is_abandoned_failure(context):
            _log.debug("a task that nobody waits for has failed: %r", error)
            return
        if isinstance(error, StoreFault):
            _log.critical("%s; the agent ends, because what is on disk is unknown", error)
        else:
            _log.critical("defect: %s", context.get("message"), exc_info=error)
        self.exit_code, self.is_restarting = 1, False
        self._stopping.set()
        self._is_urgent.set()
