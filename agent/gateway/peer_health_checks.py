"""Runs the health checks of ``agent.routing.health_check_schedule`` over the connections that requests use."""

import asyncio
import os

from agent.drivers.clock import monotonic_s
from agent.foundation.errors import AtollError, Unreachable
from agent.gateway.load_reports import note_load
from agent.gateway.peer_calls import HOPS_HEADER, ID_HEADER, PeerClient, connect_timeout_s
from agent.gateway.shared_state import SiteState
from agent.serving.error_responses import DeadlineExceeded
from agent.wire.gateway_control_messages import RemoteSite

LOOK_S = 0.2
"""How often the schedule is read."""
ANSWER_S = 1.0
"""The check needs no model, so a connected site that takes longer hangs or is overloaded."""
PATH = "/v2/health/live"


class HealthChecker:
    """Keeps ``SiteState.checks`` up to date while it runs."""

    def __init__(self, state: SiteState, peers: PeerClient) -> None:
        self._state, self._peers = state, peers
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        """Run every check when it is due, until cancelled."""
        checks = self._state.checks
        try:
            while True:
                await asyncio.sleep(LOOK_S)
                if (now_s := monotonic_s()) < checks.wake_at():
                    continue
                for remote in checks.due(now_s):
                    task = asyncio.create_task(self._check(remote))
                    self._tasks.add(task)
                    task.add_done_callback(self._tasks.discard)
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _check(self, remote: RemoteSite) -> None:
        checks, site_latency = self._state.checks, self._state.site_latency
        deadline = monotonic_s() + connect_timeout_s(remote) + ANSWER_S
        headers = {ID_HEADER: os.urandom(8).hex(), HOPS_HEADER: "1"}
        try:
            answer = await self._peers.call(
                remote, "GET", PATH, headers=headers, body=None, deadline=deadline
            )
        except DeadlineExceeded:
            # Perhaps an old connection to a process that is gone: the next check makes a new one.
            checks.failed(remote, "", monotonic_s())
        except Unreachable as error:
            checks.failed(remote, error.why, monotonic_s())
        except AtollError as error:
            checks.failed(remote, str(error), monotonic_s())
        else:
            checks.reached(remote, monotonic_s())
            site_latency.reached(remote.site)
            note_load(self._state, remote.site, answer, self._peers.under_way.get(remote.site, 0))
