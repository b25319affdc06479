"""Sends the changes of the gateway's view, one message at a time, so that a slow gateway gets only the latest state."""

import asyncio
from collections.abc import Awaitable, Callable

from agent.drivers.system.clock import monotonic_s, thread_cpu_s
from agent.drivers.system.ticks import sleep_until_tick
from agent.foundation.ids import SiteId
from agent.logic.site.gateway_view_changes import ViewChanges
from agent.wire.gateway_control_messages import TO_GATEWAY

DELAY_S = 0.02
"""Changes within this time are sent together."""
REFRESH_S = 1.0
REST, REFRESH_REST = 20.0, 100.0
"""Comparing the models may take 1/REST of the loop's time after events, and 1/REFRESH_REST without events.

Comparing takes long only with tens of thousands of versions. Changes of members are not delayed by these limits.
"""


class ViewSender:
    """Drives ``ViewChanges``."""

    def __init__(
        self,
        changes: ViewChanges,
        send: Callable[[bytes], Awaitable[bool]],
        spawn: Callable[..., "asyncio.Task[object]"],
        before_sending: Callable[[], None] = lambda: None,
    ) -> None:
        """``send`` returns False if the gateway does not get the message."""
        self.changes, self._send, self._spawn = changes, send, spawn
        self._before_sending = before_sending
        self._timers: dict[bool, asyncio.TimerHandle] = {}
        """The timer for this site's own changes (key True), and the timer for changes of members (key False)."""
        self._sending = asyncio.Lock()
        self._is_pushed = False
        """Whether a task waits for its turn to send."""
        self._is_own_due = False
        self._unsent: bytes | None = None
        self._cost_s = self._compared_at = 0.0

    def restart(self) -> None:
        """Send everything to a gateway that has just started."""
        self.changes.restart()
        self._unsent = None
        self._due(is_own=True)

    def changed(self, member: SiteId | None = None) -> None:
        """Send a change soon; see ``ViewChanges.changed``."""
        if member is not None:
            self.changes.changed(member)
        if (is_own := member is None) not in self._timers:
            delay_s = max(DELAY_S, REST * self._cost_s * is_own)
            self._timers[is_own] = asyncio.get_running_loop().call_later(delay_s, self._due, is_own)

    def hurry(self) -> None:
        """Send changes without delay: a client that sees one may send a request that depends on it.

        If comparing the models takes longer than the delay, their changes are sent when they are due.
        """
        for is_own in tuple(self._timers):
            if not is_own or self._cost_s < DELAY_S:
                self._due(is_own)

    async def flush(self) -> None:
        """Send all changes, so that the gateway has them before any later message."""
        async with self._sending:
            await self._send_all(is_own=True)

    async def refresh(self) -> None:
        """Send what changes without an event, until cancelled."""
        while True:
            await sleep_until_tick(REFRESH_S)
            self.changes.refresh()
            self._due(is_own=monotonic_s() - self._compared_at >= REFRESH_REST * self._cost_s)

    def stop(self) -> None:
        """Send nothing more by timers."""
        for timer in self._timers.values():
            timer.cancel()

    def _due(self, is_own: bool) -> None:  # noqa: FBT001 - callback
        if (timer := self._timers.pop(is_own, None)) is not None:
            timer.cancel()
        self._is_own_due |= is_own
        if not self._is_pushed:
            self._is_pushed = True
            self._spawn(self._push())

    async def _push(self) -> None:
        async with self._sending:
            is_own, self._is_own_due, self._is_pushed = self._is_own_due, False, False
            await self._send_all(is_own=is_own)

    async def _send_all(self, *, is_own: bool) -> None:
        if is_own:
            self._before_sending()
            self.changes.changed()
        longest_s = 0.0
        while True:
            if self._unsent is None:
                began = thread_cpu_s()  # on a busy machine, the clock would make a small view look large
                piece = self.changes.take()
                longest_s = max(longest_s, thread_cpu_s() - began)
                if piece is None:
                    break
                self._unsent = TO_GATEWAY.pack(piece)
            if not await self._send(self._unsent):
                return  # the gateway is gone or far behind; ``refresh`` tries again
            self._unsent = None
            await asyncio.sleep(0)
        if is_own:
            self._cost_s, self._compared_at = longest_s, monotonic_s()
