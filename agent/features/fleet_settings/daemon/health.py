"""Measures this site's health before and after a change of its settings."""

from random import SystemRandom

from agent.daemon.core.feature_interface import Core
from agent.daemon.core.lifecycle import START_S_MAX
from agent.daemon.models.serving_supervisor import GatewayProcess
from agent.drivers.system.clock import monotonic_s
from agent.features.fleet_settings.logic.settings_rollout import Health
from agent.foundation.errors import AtollError
from agent.wire.mesh_calls import Have

CALLED_MAX = 3
"""Members that are tried in one go; some may be gone, or behind routers."""
CALL_TIMEOUT_S = 5.0


class SiteHealth:
    """Looks at the processes and models of this site, and tries whether it can call another."""

    def __init__(self, core: Core, inference: GatewayProcess) -> None:
        self._core, self._inference = core, inference
        self.has_called = False
        """Whether a call has succeeded since this flag was reset.

        Gossip cannot show that: after a start, members count as alive before they have been heard.
        """

    async def try_calls(self) -> None:
        """Call members until one answers."""
        members = self._core.site.swim.members().values()
        alive = [member for member in members if member.state == "alive"]
        for member in SystemRandom().sample(alive, min(CALLED_MAX, len(alive))):
            try:
                await self._core.mesh.call(member.site, member.record.endpoint, Have(()), CALL_TIMEOUT_S)
            except AtollError:
                continue
            self.has_called = True
            return

    def now(self, *, is_applied: bool) -> Health:
        """``is_applied``: whether the site runs with the documents in effect."""
        site, lifecycle, now = self._core.site, self._core.lifecycle, monotonic_s()
        workers = self._inference.workers
        problems = {} if self.has_called else {"calls": "it cannot call any other site"}
        for child in (self._inference.gateway, *(worker.child for worker in workers.shared.workers)):
            if why := child.unsteady(now) or ("" if child.state == "running" else child.state):
                problems[child.name] = f"{child.name}: {why}"
        if lifecycle.why_not_ready:
            problems["start"] = lifecycle.why_not_ready
        if loops := workers.crash_loops(now):
            problems["code"] = loops[0]
        models = {
            key: ""
            if item.stage == "ready"
            else f"{item.version.name}:{item.version.version} is {item.stage}: {item.reason}".removesuffix(": ")
            for key, item in site.site_models.items.items()
            # A change may mean to forbid code, or to remove an upstream.
            if not (item.is_forbidden or item.unable)
        }
        # A site that does not become ready must still take the change that repairs it.
        is_starting = bool(lifecycle.why_not_ready) and now < lifecycle.started_at + START_S_MAX
        requests = site.site_blobs.rollouts.requests_by_model()
        return Health(problems, models, requests, is_known=is_applied and not is_starting)
