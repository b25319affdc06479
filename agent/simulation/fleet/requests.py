"""An application at a simulated site, whose requests the gateway's own ``Router`` forwards to other sites."""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from agent.foundation.ids import SiteId
from agent.logic.routing.router import Router
from agent.logic.routing.site_eligibility import Eligibility, RoutingRequest, resolve
from agent.logic.routing.site_selection import Host, expected
from agent.logic.serving.outlier_detection import Attempt
from agent.logic.serving.request_endings import Ending
from agent.logic.serving.token_authentication import LOCAL
from agent.logic.site.gateway_view_changes import ViewChanges
from agent.simulation.fleet.calls import Calls, Exchange
from agent.simulation.fleet.host import Process
from agent.simulation.fleet.links import Links
from agent.wire.gateway_control_messages import RemoteSite

REQUESTS_PER_S: Final = 2.0
SITES_MAX, ATTEMPT_S = 12, 7.0
"""As in the gateway: sites that are tried for a request, and the time to connect to one."""

Serve = Callable[[bytes | None, Process, Exchange], None]
"""Answers a request for a model, or a health check, with the site's load; with False if it lacks the model."""


class Application:
    """Sends requests as if its own site could not answer them. It does not hedge."""

    def __init__(
        self, process: Process, model: str, links: Links, calls: Calls, serve: Serve, times_s: list[float | None]
    ) -> None:
        """``times_s`` gets the duration of each request; None if no site answered."""
        self._process, self._model, self._links, self._calls = process, model, links, calls
        self._serve, self._times_s = serve, times_s
        self.changes, self._router = ViewChanges(process.site), Router(links.rng)
        self._in_flight = Counter[SiteId]()
        self._send()

    def _send(self) -> None:
        now = self._links.clock.now
        self.changes.refresh()
        while piece := self.changes.take():
            self._router.apply(piece, now)
        for remote in self._router.checks.due(now):
            self._call(remote.site, None, partial(self._checked, remote))
        self._attempt(RoutingRequest(resolve(self._router.view, self._model, None)), now)
        self._process.later(self._links.rng.expovariate(REQUESTS_PER_S), self._send)

    def _call(self, site: SiteId, key: bytes | None, ended: Callable[[object], None]) -> None:
        target, serve = self._links.hosts[site], partial(self._serve, key)
        self._calls.begin(Exchange(self._process, target, "requests", 0, serve, ended), ATTEMPT_S)

    def _checked(self, remote: RemoteSite, load: object) -> None:
        if load is None:
            self._router.checks.failed(remote, "no answer", self._links.clock.now)
        else:
            self._router.checks.reached(remote, self._links.clock.now)
            self._router.latency.reached(remote.site)

    def _attempt(self, request: RoutingRequest, began: float, earlier: tuple[Attempt[Host], ...] = ()) -> None:
        now = self._links.clock.now
        found = self._router.candidates(request, self._in_flight, now, application=LOCAL, is_retry=bool(earlier))
        if not found and self._is_only_here(request.model.key):
            return
        if not found or len(request.excluded) >= SITES_MAX:
            self._times_s.append(None)
            return
        best, _ = found[0]
        self._router.latency.sent(best.site, now)
        attempt = self._router.latency.health.begin((best.site, request.model.key), LOCAL, now, earlier)
        ended = partial(self._ended, request, began, best, self._in_flight[best.site], attempt)
        self._in_flight[best.site] += 1
        self._call(best.site, request.model.key, ended)

    def _is_only_here(self, key: bytes) -> bool:
        """Whether no other site has this version, as in a rollout's first wave: then there is nothing to forward."""
        swim = self._process.site.swim
        records = (swim.record, *(member.record for member in swim.members().values()))
        servers = [record.site for record in records if any(key == served.key for served in record.serving)]
        return servers == [swim.record.site]

    def _ended(
        self,
        request: RoutingRequest,
        began: float,
        site: Eligibility,
        before: int,
        attempt: Attempt[Host],
        load: object,
    ) -> None:
        latency, now = self._router.latency, self._links.clock.now
        self._in_flight[site.site] -= 1
        if isinstance(load, float):
            latency.health.end(attempt, Ending.ANSWERED, now)
            took_ms = 1000 * (now - attempt.begun_at)
            latency.answered(site.site, request.model.key, expected(site, before), took_ms, now)
            latency.load_reported(site.site, load, self._in_flight[site.site], now)
            self._times_s.append(now - began)
            return
        latency.health.end(attempt, Ending.OVERLOADED, now)
        if load is None:
            latency.unreachable(site.site, now)
        self._attempt(replace(request, excluded=request.excluded | {site.site}), began, (*attempt.earlier, attempt))
