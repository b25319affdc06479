"""The answer to ``atoll status``."""

import os

from aiohttp import web

import agent
from agent.daemon.admin_context import AdminContext
from agent.daemon.api.json_bodies import Json, answer
from agent.daemon.api.roles import PageRoute
from agent.daemon.core.reachability import own_reasons
from agent.daemon.health.commands import AdminCommands
from agent.daemon.health.reload_and_restart import waiting_for_restart
from agent.daemon.mesh.peer_listing import counters
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.memory_tuning import resident_bytes
from agent.foundation.countries import folded
from agent.site.long_site_lists import unread

JOBS_AGE_S = 10.0
"""Monitoring may ask for the status at every site; one that does not follow a job reads it at most this often."""
_RELEASED_NAMES = {"fork-server": "nursery"}
"""What ``atoll status --json`` has called processes since the first release."""


class AdminStatus:
    """Collects the state of one site from memory."""

    def __init__(self, parts: AdminContext, commands: AdminCommands) -> None:
        self._parts, self._commands = parts, commands

    async def status(self) -> Json:
        """State of this site.

        Keys: site, name, cluster, region, tier, jurisdiction, version, uptime_s, boot_epoch,
        needs_restart [keys of changed settings that are not in effect yet],
        state (``starting`` | ``ready`` | ``isolated`` | ``draining``), reasons [str],
        members {alive, suspect, dead, left}, processes [{name, pid, state, restarts, rss_bytes}],
        of which model workers have worker (its index), is_up, device (accelerators that it sees; empty:
        any), providers [str] (that its models got), models, loading (counts), runtime, sandbox,
        hardware {profile, why, providers}, models [{name, version, state, reason}],
        jobs [{id, state, epoch, round, rounds, aggregator}],
        certificate {begins_at, expires_at, renew_at, renewed_by, problem},
        loop_lag {samples, over_50_ms, longest_ms}: how late this process's timers were,
        temperature_c, power_w (None: unknown), throttling (None, or {step, reason}; see
        ``agent.hardware.load_shedding``),
        http "host:port", http_certificate (path; empty: no TLS there), store [str] (findings at boot; empty is good),
        trust {height, head, revoked, forked_at (or None), doubt},
        traffic {month, sent_bytes, received_bytes}: with other sites, since the first of the month;
        network (see ``AdminNetwork.summary``),
        gossip {sent, received, dropped (not authentic, not new, or not a message), limited (of
        members that send too many), malformed, forged} (datagrams; the last two are statements).
        """
        jobs = await self._parts.jobs.jobs(JOBS_AGE_S)
        parts, site = self._parts, self._parts.site
        claims = site.identity.claims
        states = [member.state for member in site.swim.members().values()]
        state, reasons = self._state()
        return {
            "site": site.me.hex(),
            "name": claims.name,
            "cluster": claims.cluster.hex(),
            "region": claims.region,
            "tier": claims.tier,
            "jurisdiction": folded(claims.jurisdiction),
            "version": agent.__version__,
            "uptime_s": monotonic_s() - parts.started_at,
            "boot_epoch": site.swim.record.boot_epoch,
            "needs_restart": parts.needs_restart(),
            "state": state,
            "reasons": reasons,
            "members": {
                **{name: states.count(name) for name in ("suspect", "left")},
                "dead": states.count("dead") + len(parts.renewing.away()),
                "alive": states.count("alive") + 1,
            },
            "processes": self._processes(),
            "hardware": parts.hardware.summary(),
            "models": parts.models.status(),
            "jobs": jobs,
            "certificate": parts.renewing.summary(),
            "trust": parts.admin_trust.summary(),
            "loop_lag": parts.driver.lag.summary(),
            "network": parts.network.summary(),
            "http": parts.http,
            "http_certificate": parts.applications.certificate,
            "store": parts.store_troubles(),
            **parts.sensors.summary(),
            **parts.traffic.summary(),
            **self._commands.clock(),
            "gossip": {
                **parts.effect_runner.gossip_counts(),
                "malformed": site.swim.malformed,
                "forged": site.swim.forged,
            },
            "discovery": counters(parts.site, parts.mdns),
        }

    def _state(self) -> tuple[str, list[str]]:
        parts = self._parts
        reasons = [*parts.sensors.reasons(), *parts.hardware.findings]
        if parts.driver.fault:
            reasons.append(f"the disk refuses writes: {parts.driver.fault}")
        reasons += [*parts.admin_trust.reasons(), *parts.applications.reasons(), *parts.witnessing.reasons()]
        reasons += parts.renewing.reasons(parts.site.swim.members())
        reasons += own_reasons(parts.site)
        reasons += parts.site.duplicates.reports(monotonic_s())
        reasons += parts.site.site_blobs.rollouts.rollback_reasons()
        reasons += [*parts.site.upgrade.reasons(), *parts.settings_reasons()]
        reasons += unread(parts.site.catalog, parts.site.swim, parts.site.identities)
        reasons += parts.site.blob_retention.damaged()
        reasons += self._recovered()
        reasons += filter(None, [waiting_for_restart(parts.needs_restart())])
        if parts.site.site_jobs.barred_because not in ("", *reasons):
            reasons.append(parts.site.site_jobs.barred_because)
        if starting := parts.why_not_ready():
            return "starting", [starting, *reasons]
        if not parts.inference.gateway_ready.is_set():
            return "starting", [f"gateway: {parts.inference.gateway.state}", *reasons]
        if parts.site.is_isolated:
            return "isolated", ["no other site is heard; see atoll peers --why", *reasons]
        if parts.site.is_draining:
            return "draining", ["drained by the operator; atoll undrain ends it", *reasons]
        reasons += parts.inference.workers.troubles(monotonic_s())
        reasons += parts.trainers.memory.reports()
        return "ready", reasons

    def _recovered(self) -> list[str]:
        """Jobs that an operator took over by force; rounds known to the lost members only are lost."""
        return [
            f"job {machine.job.id} was taken over by an operator after its committee had lost its"
            f" majority ({machine.value.recoveries} times)"
            for machine in self._parts.site.site_jobs.machines.values()
            if machine.value is not None and machine.value.recoveries and not machine.is_over
        ]

    def _processes(self) -> list[Json]:
        inference = self._parts.inference
        found: list[Json] = [
            {
                "name": "control",
                "pid": os.getpid(),
                "state": "running",
                "restarts": 0,
                "rss_bytes": resident_bytes(os.getpid()),
            }
        ]
        found += [inference.gateway.status(), *inference.workers.shared.rows()]
        found += [
            {
                "name": f"{_RELEASED_NAMES.get(trainer.name, trainer.name)} {trainer.job}".strip(),
                "pid": trainer.pid,
                "state": "running",
                "restarts": 0,
                "rss_bytes": resident_bytes(trainer.pid),
                "sandbox": trainer.sandbox,
            }
            for trainer in self._parts.trainers.processes()
        ]
        return found + inference.workers.dedicated_rows()

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def show(_: web.Request) -> web.Response:
            return answer(await self.status())

        return [PageRoute("viewer", web.get("/1/status", show))]
