"""Runs health checks and polls over the connections that requests use.

``health_check_schedule`` and ``wait_poll_schedule`` of ``agent.logic.routing`` decide when.
"""

import asyncio
import os
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.ticks import sleep_until_tick
from agent.foundation.errors import AtollError, Unreachable
from agent.foundation.ids import SiteId
from agent.foundation.link_limits import link_limit_s
from agent.gateway.core.load_reports import note_load
from agent.gateway.core.peer_calls import HOPS_HEADER, ID_HEADER, PeerClient, connect_timeout_s
from agent.gateway.core.shared_state import SiteState
from agent.logic.serving.error_responses import DeadlineExceeded
from agent.wire.gateway_control_messages import KnownModel, RemoteSite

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
        self._view_changed = asyncio.Event()

    def follow_view(self) -> None:
        """Look again whether there are other sites."""
        self._view_changed.set()

    async def run(self) -> None:
        """Run every check when it is due, until cancelled."""
        checks, polls = self._state.checks, self._state.router.polls
        try:
            while True:
                while not self._state.router.view.sites:  # five wake-ups a second would find nothing to do
                    self._view_changed.clear()
                    await self._view_changed.wait()
                await sleep_until_tick(LOOK_S)
                now_s = monotonic_s()
                for remote in checks.due(now_s) if now_s >= checks.wake_at() else ():
                    self._start(self._check(remote))
                for site, model in polls.due(now_s):
                    self._start(self._poll(site, model))
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _get(self, remote: RemoteSite, path: str, key: bytes = b"") -> None:
        """Call a site, and record the load that it reports."""
        deadline = monotonic_s() + connect_timeout_s(remote) + link_limit_s(ANSWER_S, remote.link_s, 1)
        headers = {ID_HEADER: os.urandom(8).hex(), HOPS_HEADER: "1"}
        answer = await self._peers.call(remote, "GET", path, headers=headers, body=None, deadline=deadline)
        note_load(self._state, remote.site, answer, self._peers.under_way.get(remote.site, 0), key)

    async def _poll(self, site: SiteId, model: KnownModel) -> None:
        remote = self._state.remote(site)
        if remote is not None and not self._state.checks.obstacle(remote):
            with suppress(AtollError):  # requests and checks find out why
                await self._get(remote, f"/v2/models/{model.name}/versions/{model.version}/ready", model.key)
        self._state.router.polls.ended(site, model, monotonic_s())

    async def _check(self, remote: RemoteSite) -> None:
        checks, site_latency = self._state.checks, self._state.site_latency
        try:
            await self._get(remote, PATH)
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
