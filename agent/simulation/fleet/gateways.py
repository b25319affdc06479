"""The gateways of simulated sites: they take views, and report their load."""

from typing import Final

from agent.simulation.fleet.calls import Calls
from agent.simulation.fleet.host import Process
from agent.simulation.fleet.links import Links
from agent.site.site_events_and_effects import GatewayViewInUse, LoadMeasured

VIEW_DELAY_S, REPORT_S = 0.02, 1.0
"""As in ``daemon.serving_supervisor`` and the gateway."""
SLOTS: Final = 16


class Gateways:
    """Stands in for the gateway processes."""

    service_us = 10_000

    def __init__(self, links: Links, calls: Calls) -> None:
        """Start without load."""
        self._links, self._calls = links, calls
        self.utilisation = 0.0
        """Share of the time in which a site's model runs for the applications of that site."""
        self._in_use: dict[Process, GatewayViewInUse] = {}
        self._outdated: set[Process] = set()

    def started(self, process: Process) -> None:
        """Start the gateway of a new process."""
        self._in_use = {one: view for one, view in self._in_use.items() if one.is_running}
        process.later(REPORT_S * self._links.rng.random(), self._report, process, None)

    def view_changed(self, process: Process) -> None:
        """Send a view soon."""
        if process not in self._outdated:
            self._outdated.add(process)
            process.later(VIEW_DELAY_S, self._take_view, process)

    def _take_view(self, process: Process) -> None:
        self._outdated.discard(process)
        items = process.site.site_models.items.items()
        view = GatewayViewInUse(frozenset(key for key, one in items if one.stage == "ready"), False)
        if view != self._in_use.get(process):
            self._in_use[process] = view
            process.feed(view)

    def _report(self, process: Process, last: LoadMeasured | None) -> None:
        """The length of the queue is that of M/M/1, and run times vary by a third."""
        rng, queued, times = self._links.rng, 0, {}
        if self.utilisation and (view := self._in_use.get(process)):
            while rng.random() < self.utilisation:
                queued += 1
            times = {
                key: int(self.service_us * rng.uniform(0.85, 1.2)) for key in sorted(view.models)
            }
        if (measured := LoadMeasured(queued / SLOTS, times)) != last:
            process.feed(measured)
        process.later(REPORT_S, self._report, process, measured)
