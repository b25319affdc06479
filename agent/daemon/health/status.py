"""The answer to ``atoll status``."""

import os
import sys
from collections.abc import Iterable, Iterator

from aiohttp import web

import agent
from agent.daemon.api.data_provenance import itemized
from agent.daemon.api.json_bodies import answer
from agent.daemon.api.roles import PageRoute
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.findings import Audience, Finding, in_order
from agent.daemon.health.commands import AdminCommands
from agent.daemon.health.drain import Drain
from agent.daemon.models.serving_supervisor import GatewayProcess
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.memory_tuning import resident_bytes
from agent.foundation.countries import folded
from agent.wire.answers.status import LoopStatus, MemberCounts, Process, SiteState, Status

RELEASED_ORDER = """
    heat-or-power hardware database revoked removed-issuer trust-log trust-log-fork tokens audit-log renewal refusals
    inbound-calls clock identity rollout upgrade fleet-settings unread-documents blobs recovered-job restart voting
    model-worker sandbox code-of-models fallback model-servers trainers
"""
"""The order in which the status has always given these codes' reasons. A new code needs no entry, and comes last."""
_RELEASED_NAMES = {"fork-server": "nursery"}
"""What ``atoll status --json`` has called processes since the first release."""


class AdminStatus:
    """Collects the state of one site from memory."""

    def __init__(self, core: Core, inference: GatewayProcess, commands: AdminCommands, drain: Drain) -> None:
        self._core, self._inference, self._commands = core, inference, commands
        self._drain = drain

    async def status(self) -> Status:
        """State of this site."""
        core, site = self._core, self._core.site
        of_features = await core.status()
        claims = site.identity.claims
        states = [member.state for member in site.swim.members().values()]
        state, why = self._state()
        findings = [
            finding for finding in core.findings(Audience.STATUS) if state == "ready" or not finding.needs_ready
        ]
        own = SiteState(
            site=site.me.hex(),
            name=claims.name,
            cluster=claims.cluster.hex(),
            region=claims.region,
            tier=claims.tier,
            jurisdiction=folded(claims.jurisdiction),
            version=agent.__version__,
            python="{}.{}".format(*sys.version_info),
            uptime_s=monotonic_s() - core.lifecycle.started_at,
            boot_epoch=site.swim.record.boot_epoch,
            needs_restart=core.reloading.needs_restart,
            state=state,
            reasons=[*why, *reasons_of(findings)],
            fleet_problems={finding.evidence: finding.fleet_problem for finding in findings if finding.fleet_problem},
            members=MemberCounts(
                suspect=states.count("suspect"),
                left=states.count("left"),
                dead=states.count("dead") + len(core.away()),
                alive=states.count("alive") + 1,
            ),
            processes=self._processes(),
        )
        return Status.merge(own, of_features, LoopStatus(loop_lag=core.driver.lag.summary()), self._commands.clock())

    def _state(self) -> tuple[str, list[str]]:
        """The state, and the reason for it."""
        if starting := self._core.lifecycle.why_not_ready:
            return "starting", [starting]
        if not self._inference.gateway_ready.is_set():
            return "starting", [f"gateway: {self._inference.gateway.state}"]
        if self._core.site.is_isolated:
            return "isolated", ["no other site is heard; see atoll peers --why"]
        if self._core.site.is_draining:
            ending = "only atoll undrain" if self._drain.is_kept else "atoll undrain or a restart"
            return "draining", [f"drained by the operator; {ending} ends it", *self._describe_handovers()]
        return "ready", []

    def _describe_handovers(self) -> Iterator[str]:
        """Say which requests would fail if this drained site were switched off."""
        site = self._core.site
        if models := site.site_blobs.list_awaiting_successor():
            yield f"it serves {', '.join(models)} until another site does"
        only_here = site.site_blobs.list_awaiting_successor(in_jurisdiction=True)
        if names := ", ".join(name for name in only_here if name not in models):
            place = folded(site.identity.claims.jurisdiction)
            yield f"it has the only replica of {names} in {place}, and serves the requests that must stay there"

    def _processes(self) -> list[Process]:
        inference = self._inference
        found = [
            Process(name="control", pid=os.getpid(), state="running", restarts=0, rss_bytes=resident_bytes(os.getpid()))
        ]
        found += [inference.gateway.status(), *inference.workers.shared.rows()]
        found += [
            Process(
                name=f"{_RELEASED_NAMES.get(trainer.name, trainer.name)} {trainer.job}".strip(),
                pid=trainer.pid,
                state="running",
                restarts=0,
                rss_bytes=resident_bytes(trainer.pid),
                sandbox=trainer.sandbox,
            )
            for trainer in self._core.trainers.processes()
        ]
        found += inference.workers.dedicated_rows()
        return found + [row for feature in self._core.features for row in feature.processes()]

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def show(_: web.Request) -> web.Response:
            return answer(await self.status())

        return [PageRoute("viewer", web.get("/1/status", itemized(show)))]


def reasons_of(findings: Iterable[Finding]) -> list[str]:
    """What the status says of these findings. Each sentence stands once, even if two checks find it."""
    found = in_order((finding for finding in findings if finding.needs_attention), RELEASED_ORDER.split())
    return [*dict.fromkeys(text for finding in found for text in finding.reasons or [finding.evidence])]
