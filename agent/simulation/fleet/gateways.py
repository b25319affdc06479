"""The gateways of simulated sites: they take views, answer requests, and report their load."""

from typing import Final

from agent.foundation.ids import SiteId
from agent.logic.site.site_events_and_effects import GatewayViewInUse, LoadMeasured
from agent.simulation.fleet.calls import Calls, Exchange
from agent.simulation.fleet.host import Process
from agent.simulation.fleet.links import Links
from agent.simulation.fleet.requests import Application

VIEW_DELAY_S, REPORT_S = 0.02, 1.0
"""As in ``daemon.models.serving_supervisor`` and the gateway."""
SLOTS, SERVICE_US = 16, 10_000
APPLICATIONS: Final = 8
"""Sites that forward requests; each holds a second view of the whole fleet."""


class Gateways:
    """Stands in for the gateway processes."""

    def __init__(self, links: Links, calls: Calls) -> None:
        """Start without load."""
        self._links, self._calls = links, calls
        self.utilisation = 0.0
        """Share of the time in which a site's model runs for the applications of that site."""
        self.times_s: list[float | None] = []
        """See ``Application``."""
        self._in_use: dict[Process, GatewayViewInUse] = {}
        self._outdated: set[Process] = set()
        self._applications: dict[Process, Application] = {}

    def started(self, process: Process) -> None:
        """Start the gateway of a new process."""
        process.later(REPORT_S * self._links.rng.random(), self._report, process, None)

    def stopped(self, process: Process) -> None:
        """Forget the gateway of a process."""
        self._in_use.pop(process, None)
        self._applications.pop(process, None)
        self._outdated.discard(process)

    def start_applications(self, model: str) -> None:
        """Have some sites forward requests for a model from now on."""
        running = [host.process for host in self._links.hosts.values() if host.process is not None]
        for process in running[:APPLICATIONS]:
            self._applications[process] = Application(
                process, model, self._links, self._calls, self._serve, self.times_s
            )

    def view_changed(self, process: Process, member: SiteId | None) -> None:
        """Send a change of the view soon."""
        if (application := self._applications.get(process)) is not None:
            application.changes.changed(member)
        if member is None and process not in self._outdated:
            self._outdated.add(process)
            process.later(VIEW_DELAY_S, self._take_view, process)

    def _take_view(self, process: Process) -> None:
        self._outdated.discard(process)
        items = process.site.site_models.items.items()
        view = GatewayViewInUse(frozenset(key for key, state in items if state.stage == "ready"), False)
        if view != self._in_use.get(process):
            self._in_use[process] = view
            process.feed(view)

    def _queued(self) -> int:
        """Draw the length of an M/M/1 queue."""
        queued = 0
        while self._links.rng.random() < self.utilisation:
            queued += 1
        return queued

    def _serve(self, key: bytes | None, process: Process, exchange: Exchange) -> None:
        view, queued = self._in_use.get(process), self._queued()
        if key is None:
            self._calls.answer(exchange, queued / SLOTS, 0)
        elif view is None or key not in view.models:
            self._calls.answer(exchange, False, 0)
        else:
            takes_s = (queued + 1) * SERVICE_US / 1e6
            process.later(takes_s, self._calls.answer, exchange, queued / SLOTS, 0)

    def _report(self, process: Process, last: LoadMeasured | None) -> None:
        """Run times vary by a third from one report to the next."""
        rng, times = self._links.rng, {}
        if self.utilisation and (view := self._in_use.get(process)):
            times = {key: int(SERVICE_US * rng.uniform(0.85, 1.2)) for key in sorted(view.models)}
        if (measured := LoadMeasured(self._queued() / SLOTS, times)) != last:
            process.feed(measured)
        process.later(REPORT_S, self._report, process, measured)
