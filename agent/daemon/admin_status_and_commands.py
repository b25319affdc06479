"""The operator's commands and status, served by ``agent.daemon.admin_http_server``.

Rules:

- Answers are plain JSON values (dict, list, str, int, float, bool, None). Digests and site ids are
  lower-case hex, instants are seconds of Unix time, ``_ms``/``_s``/``_bytes`` name the unit.
- Keys are only added, never renamed: the command line and operators' scripts read them.
- A failure is an ``AtollError``; ``what``, ``why`` and ``mend`` go to the operator unchanged.
- A method that is not ``async`` answers from memory and returns within a millisecond or so.
"""

import asyncio
import hashlib
import json
import os
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any

import agent
from agent.admin_api.job_spec import JobSpec
from agent.admin_api.json_bodies import Json
from agent.catalog.hybrid_clock import DIFFERS_MS
from agent.daemon import admin_limit_usage
from agent.daemon.admin_application_tokens import AdminApplications
from agent.daemon.admin_job_metrics import (
    by_site,
    final_sites,
    newest,
    of_round,
    outcome,
    underway,
)
from agent.daemon.admin_job_participants import JobCohorts
from agent.daemon.admin_job_results import AdminJobResults
from agent.daemon.admin_model_loading import AdminModels
from agent.daemon.admin_peer_listing import counters, peer_rows
from agent.daemon.admin_reachability import NAMED_MAX, obstacles, own_reasons, udp_check
from agent.daemon.admin_reachability import checks as reachability_checks
from agent.daemon.admin_trust import AdminTrust
from agent.daemon.audit_witnessing import AuditWitnessing
from agent.daemon.certificate_renewal import CertificateRenewal
from agent.daemon.effect_runner import EffectRunner
from agent.daemon.join_server import JoinServer, TokenRequest
from agent.daemon.listen_checks import host_port
from agent.daemon.machine_sensors import MachineSensors
from agent.daemon.monthly_traffic import MonthlyTraffic
from agent.daemon.serving_supervisor import GatewayProcess
from agent.daemon.state_machine_driver import Driver
from agent.drivers.audit_log import AuditLog
from agent.drivers.blobs import BlobStore
from agent.drivers.clock import monotonic_s, wall, wall_s
from agent.drivers.mdns import Mdns
from agent.drivers.memory_tuning import resident_bytes
from agent.drivers.mesh import MeshClient
from agent.drivers.store import Store
from agent.drivers.training_processes import Trainers
from agent.election.committee_selection import Seat, choose_committee, choose_regions
from agent.federation.job_register_transitions import JobValue
from agent.federation.job_state_machine import JobMachine
from agent.federation.tombstone import Tombstone
from agent.foundation.countries import folded
from agent.foundation.errors import Busy
from agent.foundation.ids import JobId, SiteId, short
from agent.hardware.runtime_settings import Hardware
from agent.identity.certificates import Identity
from agent.identity.document_signing import labels_of
from agent.identity.expired_certificate_instructions import expiry_note
from agent.identity.jurisdiction_parsing import check_labels, zones_of
from agent.identity.trust_log import TrustLog
from agent.membership.member import Member
from agent.membership.roster import LOST
from agent.routing.explain import explain
from agent.site.gateway_view import view_of
from agent.site.inbound_reachability import closed_reason
from agent.site.jobs import without_data
from agent.site.site import Site
from agent.site.site_events_and_effects import (
    BlobStored,
    DrainRequested,
    LeaveRequested,
    Submitted,
)
from agent.wire.catalog_documents import Document, Job, Stamp, key_of
from agent.wire.limits import DOCUMENT_BYTES_MAX
from agent.wire.membership_records import Endpoint
from agent.wire.messagepack_codec import unpack
from agent.wire.residency_matching import is_within

STOP_GRACE_S = 0.2
PROGRESS_EVERY_S = 10.0
"""Interval at which watchers of a job get this site's training progress."""
SETTLE_S = 1.0
"""In a quick round the awaited site changes all the time, so watchers are told only of waits that last this long."""
OPERATOR = "the operator"
"""Named as the one who loads or unloads a model over the admin socket."""

_LAST_ROUNDS = "SELECT * FROM rounds WHERE job = ? ORDER BY round DESC LIMIT ?"
_RELEASED_NAMES = {"fork-server": "nursery"}
"""What ``atoll status --json`` has called processes since the first release."""


@dataclass(slots=True)
class AdminContext:
    """Everything that the operations use."""

    site: Site
    driver: Driver
    effect_runner: EffectRunner
    store: Store
    blobs: BlobStore
    inference: GatewayProcess
    audit: AuditLog
    witnessing: AuditWitnessing
    trainers: Trainers
    trust: TrustLog
    joining: JoinServer
    renewing: CertificateRenewal
    admin_trust: AdminTrust
    models: AdminModels
    applications: AdminApplications
    hardware: Hardware
    mdns: Mdns | None
    sensors: MachineSensors
    traffic: MonthlyTraffic
    mesh: MeshClient
    results: AdminJobResults
    http: str
    stop: Callable[[], None]
    started_at: float
    why_not_ready: Callable[[], str]
    """Why the site is not ready yet; empty once it is."""


class AdminOperations:
    """Operations of one site."""

    def __init__(self, parts: AdminContext) -> None:
        """``parts`` live as long as the admin socket."""
        self._parts = parts
        self._cohorts = JobCohorts(parts.site, parts.mesh, self._name, self._obstacles)
        self.more_checks: list[Callable[[], tuple[str, bool, str, str]]] = []
        """Checks of other parts for ``doctor``: name, whether it passed, evidence, remedy."""

    # --- reading ---------------------------------------------------------------------------------
    def status(self) -> Json:
        """State of this site.

        Keys: site, name, cluster, region, tier, jurisdiction, version, uptime_s,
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
        gossip {sent, received, dropped (not authentic, not new, or not a message), limited (of
        members that send too many), malformed, forged} (datagrams; the last two are statements).
        """
        parts, site = self._parts, self._parts.site
        claims = site.identity.claims
        states = [member.state for member in site.swim.members().values()]
        state, reasons = self._state()
        return {
            "site": site.me.hex(), "name": claims.name, "cluster": claims.cluster.hex(),
            "region": claims.region, "tier": claims.tier, "jurisdiction": folded(claims.jurisdiction),
            "version": agent.__version__, "uptime_s": monotonic_s() - parts.started_at,
            "state": state, "reasons": reasons,
            "members": {
                **{name: states.count(name) for name in ("suspect", "left")},
                "dead": states.count("dead") + len(parts.renewing.away()),
                "alive": states.count("alive") + 1,
            },
            "processes": self._processes(),
            "hardware": parts.hardware.summary(),
            "models": parts.models.status(),
            "jobs": self.jobs(),
            "certificate": parts.renewing.summary(),
            "trust": parts.admin_trust.summary(),
            "loop_lag": parts.driver.lag.summary(),
            "http": parts.http,
            "http_certificate": parts.applications.certificate,
            "store": self._store_troubles(),
            **parts.sensors.summary(),
            **parts.traffic.summary(),
            **self.clock(),
            "gossip": {
                **parts.effect_runner.gossip_counts(), "malformed": site.swim.malformed,
                "forged": site.swim.forged,
            },
            "discovery": counters(parts.site, parts.mdns),
        }  # fmt: skip

    def _state(self) -> tuple[str, list[str]]:
        parts = self._parts
        reasons = [*parts.sensors.reasons(), *parts.hardware.findings]
        if parts.driver.fault:
            reasons.append(f"the disk refuses writes: {parts.driver.fault}")
        reasons += [
            *parts.admin_trust.reasons(), *parts.applications.reasons(), *parts.witnessing.reasons(),
        ]  # fmt: skip
        reasons += parts.renewing.reasons(parts.site.swim.members())
        reasons += own_reasons(parts.site)
        reasons += parts.site.duplicates.reports(monotonic_s())
        reasons += parts.site.site_blobs.rollouts.rollback_reasons()
        reasons += parts.site.upgrade.reasons()
        reasons += parts.site.blob_retention.damaged()
        reasons += self._recovered()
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
        reasons += parts.inference.workers.troubles
        reasons += parts.inference.code_workers.troubles(monotonic_s())
        reasons += parts.inference.code_workers.fallbacks
        reasons += parts.inference.code_workers.waiting()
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

    def _damage(self) -> tuple[str, bool, str, str]:
        found = self._parts.site.blob_retention.damaged()
        mend = "push the same model file again; other sites make the files of jobs again"
        return "blobs", not found, "; ".join(found) or "none is known to be damaged", mend

    def _store_troubles(self) -> list[str]:
        parts = self._parts
        found = [str(finding) for finding in parts.store.findings]
        if parts.driver.fault:
            found.append(f"the disk refuses writes: {parts.driver.fault}")
        return found

    def _processes(self) -> list[Json]:
        inference = self._parts.inference
        found: list[Json] = [
            {"name": "control", "pid": os.getpid(), "state": "running", "restarts": 0,
             "rss_bytes": resident_bytes(os.getpid())}
        ]  # fmt: skip
        found += [
            {
                "name": child.name, "pid": child.pid, "state": child.state,
                "restarts": child.restarts, "rss_bytes": resident_bytes(child.pid),
            }
            for child in (inference.gateway, *(one.child for one in inference.workers.all))
        ]  # fmt: skip
        for row, more in zip(found[2:], inference.workers.rows(), strict=True):
            row.update(more)
        found += [
            {
                "name": f"{_RELEASED_NAMES.get(trainer.name, trainer.name)} {trainer.job}".strip(),
                "pid": trainer.pid,
                "state": "running", "restarts": 0, "rss_bytes": resident_bytes(trainer.pid),
                "sandbox": trainer.sandbox,
            }
            for trainer in self._parts.trainers.processes()
        ]  # fmt: skip
        return found + inference.code_workers.rows()

    def members(self) -> list[Json]:
        """Every member, this site included.

        Keys of each: site, name, tier, region, jurisdiction, status (``alive`` | ``suspect`` |
        ``dead`` | ``left`` | ``draining``), rtt_ms (float or None),
        rtt_is_estimated (by coordinates, not measured), estimated_rtt_ms (by coordinates in any
        case; float or None), load, endpoint "host:port",
        serving [str "model:version"], incarnation, self (bool), unreachable (why no request of
        this site gets there, of itself why others cannot call it; empty if all is well).
        """
        site = self._parts.site
        claims, record = site.identity.claims, site.swim.record
        me = {
            "site": site.me.hex(), "name": claims.name, "tier": claims.tier,
            "region": claims.region, "jurisdiction": folded(claims.jurisdiction),
            "status": "draining" if site.is_draining else "alive", "rtt_ms": 0.0,
            "unreachable": closed_reason(record.closed, record.endpoint),
            "rtt_is_estimated": False, "estimated_rtt_ms": 0.0,
            "load": record.load, "endpoint": host_port(record.endpoint.host, record.endpoint.mesh_port),
            "serving": self._serving(site.swim.serving), "incarnation": record.incarnation,
            "self": True,
        }  # fmt: skip
        closed = self._obstacles()
        others = [
            {**self._member(member), "unreachable": closed.get(member.site, "")}
            for member in site.swim.members().values()
        ]
        others += [self._away(*one) for one in self._parts.renewing.away()]
        return sorted([me, *others], key=lambda row: str(row["name"]))

    def _away(self, identity: Identity, endpoint: Endpoint) -> Json:
        """A former member whose certificate had expired when this site started."""
        claims = identity.claims
        return {
            "site": identity.site.hex(), "name": claims.name, "tier": claims.tier,
            "region": claims.region, "jurisdiction": claims.jurisdiction, "status": "dead",
            "rtt_ms": None, "rtt_is_estimated": False, "estimated_rtt_ms": None, "load": 0.0,
            "endpoint": host_port(endpoint.host, endpoint.mesh_port), "serving": [], "incarnation": 0,
            "self": False, "relayed": False, "unreachable": "", "away": expiry_note(identity, wall()),
        }  # fmt: skip

    def _obstacles(self) -> dict[SiteId, str]:
        parts = self._parts
        return obstacles(parts.site, parts.inference.traffic, monotonic_s())

    def _member(self, member: Member) -> Json:
        identity = self._parts.site.identities.get(member.site)
        claims = identity.claims if identity is not None else None
        record = member.record
        is_draining = member.state == "alive" and record.status == "draining"
        swim = self._parts.site.swim
        rtt_s, placed_s = swim.distance_s(member.site), swim.estimated_s(member.site)
        return {
            "site": member.site.hex(), "name": claims.name if claims else short(member.site),
            "tier": claims.tier if claims else "", "region": claims.region if claims else "",
            "jurisdiction": folded(claims.jurisdiction) if claims else "",
            "status": "draining" if is_draining else member.state,
            "rtt_ms": None if rtt_s is None else round(rtt_s * 1000, 3),
            "rtt_is_estimated": rtt_s is not None and rtt_s != member.rtt_s,
            "estimated_rtt_ms": None if placed_s is None else round(placed_s * 1000, 3),
            "load": record.load, "endpoint": host_port(record.endpoint.host, record.endpoint.mesh_port),
            "serving": self._serving(member.serving), "incarnation": record.incarnation,
            "self": False, "relayed": member.is_relayed,
            "away": expiry_note(identity, wall()) if identity and member.state in LOST else "",
        }  # fmt: skip

    def _serving(self, served: Sequence[Any]) -> list[str]:
        names = {
            known.key: f"{known.name}:{known.version}" for known in view_of(self._parts.site).known
        }
        return [names.get(one.key, one.key.hex()) for one in served if not one.is_refused]

    def peers(self) -> list[Json]:
        """Every attempt to find other sites, with its last outcome.

        Keys of each: source (``mdns`` | ``seed`` | ``token`` | ``peer-book``), target "host:port"
        or interface, site (hex or None), name (or None), outcome (``connected`` | ``failed`` |
        ``waiting``), reason (str, why the last attempt ended as it did), mend (str, may be empty),
        last_at (Unix seconds or None), next_at (Unix seconds or None), attempts (int).
        """
        parts, now = self._parts, monotonic_s()
        return peer_rows(parts.site, parts.mdns, now, wall_s() - now)

    def models(self) -> list[Json]:
        """Every model version of the catalog.

        Keys of each: name, version, digest, bytes, residency [str], source,
        deployed (bool: this version answers requests that name none),
        sites [{name, state, reason, service_us}] for every member that is to serve it or does;
        state: ``waiting`` | ``fetching`` | ``loading`` | ``ready`` | ``refused`` | ``unloaded``
        (by a decision at this site).
        """
        self._parts.inference.push_changes()
        return self._parts.models.models()

    def explain(self, model: str, residency: Sequence[str], application: str) -> Json:
        """Where a request for ``model`` would go now, and why.

        Args:
            model: ``name`` or ``name:version``.
            residency: jurisdictions in which it may be answered; empty = anywhere.
            application: who asks, by the name of its token.

        Returns:
            Keys: model, version, model_residency [str], request_residency [str], policies [str]
            (the names of those that narrow where it may be answered), chosen (site
            name; empty if none may), candidates (allowed, best first), removed. Keys of each site:
            site, name, is_local, jurisdiction; of a candidate also predicted_ms (the score),
            rtt_ms, queue_ms, service_ms, penalty_ms, known_tokens (of the prompt, read there before);
            of a removed one removed_by (the reason). For a language model, prompt_tokens and
            answer_tokens are the lengths assumed, those of its last request here; otherwise None.

        Raises:
            NotFound: the catalog has no such model.
        """
        name, _, version = model.partition(":")
        traffic = self._parts.inference.traffic
        found = explain(
            view_of(self._parts.site), name, version=version or None, residency=residency,
            is_worker_up=self._parts.inference.workers.is_any_up,
            local_wait_ms=traffic.wait_us / 1000 if traffic is not None else 0.0,
            peers=traffic.peers if traffic is not None else (),
            pairs=traffic.pairs if traffic is not None else (),
            own_queues=traffic.own_queues if traffic is not None else (),
            texts=traffic.texts if traffic is not None else (), application=application,
        )  # fmt: skip
        return found.as_dict()

    # --- jobs ------------------------------------------------------------------------------------
    def jobs(self) -> list[Json]:
        """Every training job of the catalog.

        Keys of each: id, recipe, code (digest of the job's own, or empty), dataset,
        state (``waiting`` | ``running`` | ``finished`` | ``failed`` | ``cancelled``), epoch, round (rounds committed), rounds, aggregator (site
        name or None), reason, metrics ({name: mean over all hold-outs}; the one that selects the best round
        first), trained (share of this site's present training, or None), left_s (seconds until the job is over, or
        None).
        """
        site_jobs, now = self._parts.site.site_jobs, monotonic_s()
        return [
            {
                **self._brief(machine),
                "metrics": newest(machine)["metrics"],
                **underway(machine, site_jobs, now),
            }
            for job, machine in site_jobs.machines.items()
            if site_jobs.is_whole(job)
        ] + [
            _tombstone_row(job, stone)
            for job in self._parts.site.catalog.of_kind(Job)
            if (stone := site_jobs.tombstone(job.id)) is not None
        ]

    def _brief(self, machine: JobMachine) -> Json:
        job, value = machine.job, machine.value
        state: str = "waiting" if value is None else value.state
        if job.is_cancelled:
            state = "cancelled"
        elif job.is_paused and not machine.is_over:
            state = "paused"
        reason = value.reason if value is not None else "no site runs it yet"
        if value is None and job.code:
            reason += f"; atoll job show {job.id} says which may run its code"
        region = self._parts.site.site_jobs.region(job.id)
        above = None if region is None or region.value is None else region.value.above
        round_ = max(value.round if value else 0, above.round if above else 0)
        if machine.aggregation is not None and machine.aggregation.waiting_for:
            reason = f"waiting for {machine.aggregation.waiting_for}"
        elif job.is_cancelled:
            reason = "" if value is None else value.reason
        elif job.is_paused and not machine.is_over:
            reason = "atoll job resume lets it go on"
        elif not reason and not machine.is_over:
            refusal = self._parts.site.site_jobs.refusal(job)
            reason = f"this site takes no part: {refusal}" if refusal else ""
        return {
            "id": job.id, "recipe": job.recipe, "code": job.code.hex(), "dataset": job.dataset,
            "state": "running" if state == "exporting" else state, "phase": state,
            "epoch": value.epoch if value else 0, "round": round_,
            "rounds": job.rounds, "reason": reason,
            "aggregator": self._name(value.aggregator) if value else None,
            "activity": machine.participant.activity,
        }  # fmt: skip

    async def job(self, job: str, rounds_max: int = -1) -> Json:
        """One job in full; ``rounds_max``: only its last rounds.

        Keys: those of ``jobs()``, and committee [site name], committee_trouble (why a change of it
        waits), recoveries, value (the register's value as a dict, or None), participants [{site, name, state, reason}],
        rounds_done [{round, epoch, aggregator, parameters, committed_at,
        counted [{site, name, samples, update, and of a late one round, of a region's region and
        until, and its metrics by name}], accuracy and loss (or None), metrics}], region (None, or what this site's region does: id, name, aggregator,
        committee, epoch, round, started_from, alone, activity, waiting_for, participants), changes_took_s (the
        last changes of the register from this site, seconds each), final_sites [{name, metrics}] (what each site has
        found of the last parameters); and what ``watch_job`` says of the result.

        Raises:
            NotFound: no such job in the catalog.
        """
        machine = self._parts.site.site_jobs.find(job)
        results = self._parts.results
        participants, waiting_for = await self._cohorts.participants(machine)
        rows = await self._parts.store.read(
            lambda database: list(
                database.query(_LAST_ROUNDS, [job, rounds_max])  # a negative limit is none
            )[::-1]
        )
        value = machine.value
        return {
            **self._brief(machine),
            "committee": [self._name(site) for site in machine.committee],
            "committee_trouble": machine.committee_change.trouble,
            "region": await self._region(machine),
            "changes_took_s": list(machine.register.took_s),
            "recoveries": 0 if value is None else value.recoveries,
            "begin_by": machine.job.begin_by_s or None,
            "end_by": machine.job.end_by_s or None,
            "value": None if value is None else _plain(asdict(value)),
            "participants": participants,
            "waiting_for": waiting_for,
            "rounds_done": self._rounds(machine.job, rows, value),
            **outcome(machine),
            **underway(machine, self._parts.site.site_jobs, monotonic_s()),
            "final_sites": final_sites(machine.job, await results.by_site(machine), self._name),
        }

    async def _region(self, machine: JobMachine) -> Json | None:
        """What this site's region does for the job; None if the site takes part on its own."""
        region = self._parts.site.site_jobs.region(machine.job.id)
        if region is None:
            return None
        value, work = region.value, region.aggregation
        above = None if value is None else value.above
        return {
            "id": region.job.id, "name": self._parts.site.identity.claims.region,
            "aggregator": self._name(value.aggregator) if value else None,
            "committee": [self._name(site) for site in region.committee],
            "epoch": value.epoch if value else 0, "round": value.round if value else 0,
            "started_from": above.round if above else None, "alone": value.alone if value else 0,
            "activity": region.participant.activity,
            "waiting_for": work.waiting_for if work is not None else "",
            "participants": (await self._cohorts.participants(region))[0],
        }  # fmt: skip

    def _party(self, one: Json) -> str:
        if one.get("region"):
            return f"region {one['region']}"
        return self._name(SiteId(bytes.fromhex(one["site"])))

    def _rounds(self, job: Job, rows: list[dict[str, Any]], value: JobValue | None) -> list[Json]:
        final = None if value is None else value.final
        known = {row["round"]: json.loads(row["counted"]) for row in rows}
        counted = {n: [one for one in told if "left_out" not in one] for n, told in known.items()}
        return [
            {
                "round": row["round"], "epoch": row["epoch"],
                "aggregator": self._name(SiteId(row["aggregator"])),
                "parameters": row["parameters"].hex(),
                "contributions": row["contributions"].hex(), "committed_at": row["committed_at"],
                "counted": [
                    {**one, "name": _counted_name(one, self._name(SiteId(bytes.fromhex(one["site"]))))}
                    for one in counted[row["round"]]
                ],
                "left_out": [
                    {"site": one["site"], "name": self._party(one), "reason": one["left_out"]}
                    for one in known[row["round"]]
                    if "left_out" in one
                ],
                **of_round(job, final, row["round"], counted.get(row["round"] + 1, [])),
            }
            for row in rows
        ]  # fmt: skip

    async def watch_job(self, job: str) -> AsyncIterator[Json]:
        """The job's state now and after each change; ends when the job has ended.

        Keys of each: id, state, epoch, round, rounds, aggregator, reason, and of the newest
        committed round (or None): samples, participants (counted updates), and how good its parameters were when it
        began: accuracy, loss, metrics, evaluated_round (that has made them), and sites [{name, samples, metrics}] (up
        to 20). Of what the job has made: final and best (each None, or round, parameters (digest), accuracy, loss,
        metrics, chance (the accuracy of guesses), held_out (samples; also as images), is_at_chance), best_unknown (why
        no round can be the best; empty if one can), and published (name:version, or None). Also trained and left_s.

        Raises:
            NotFound: no such job; raised by the first step.
        """
        machine = self._parts.site.site_jobs.find(job)
        changed = asyncio.Event()
        unwatch = self._parts.driver.watch(changed.set)
        last: Json = {}
        told_at = 0.0
        try:
            while True:
                changed.clear()
                news = self._news(machine)
                if last and news != last and _without_waiting(news) == _without_waiting(last):
                    await asyncio.sleep(SETTLE_S)
                    news = self._news(machine)
                now = monotonic_s()
                is_over = machine.is_over  # it may end while the reader takes the news
                progress = underway(machine, self._parts.site.site_jobs, now)
                is_due = progress["trained"] is not None and now - told_at >= PROGRESS_EVERY_S
                if news != last or is_due:
                    last, told_at = news, now
                    yield {**news, **progress}
                if is_over:
                    return
                with suppress(TimeoutError):
                    await asyncio.wait_for(changed.wait(), PROGRESS_EVERY_S)
        finally:
            unwatch()

    def _news(self, machine: JobMachine) -> Json:
        return {
            **self._brief(machine), **newest(machine), **outcome(machine),
            "sites": by_site(machine, self._name),
        }  # fmt: skip

    # --- changing --------------------------------------------------------------------------------
    def stamp(self) -> Stamp:
        """A stamp newer than every document seen here, for the next document an admin signs.

        Raises:
            Refused: this site's clock is too far from the members': they would refuse the document.
        """
        return self._parts.site.next_stamp(int(wall_s() * 1000))

    def clock(self) -> Json:
        """This site's clock beside the members'.

        Keys: clock_ahead_s (of the median member; negative: behind), clocks_heard (how many members
        have told theirs lately).
        """
        site = self._parts.site
        return {"clock_ahead_s": round(site.clock_ahead_s, 1), "clocks_heard": site.clocks_heard}

    async def submit(self, documents: Sequence[bytes]) -> list[Json]:
        """Take documents (``messagepack_codec.pack`` of a ``Document``) that an admin signed.

        Returns:
            One for each, in order. Keys: kind, name, accepted (bool: False if what is here is
            newer or equal), reason. Stored durably and announced when this returns.

        Raises:
            Malformed: a document does not decode. None is taken.
            Refused: a signature is not an admin's, or the stamp lies in the future. None is taken.
        """
        decoded = [unpack(Document, data, 2 * DOCUMENT_BYTES_MAX) for data in documents]
        bodies = [self._parts.site.state_sync.check(document) for document in decoded]
        trust = self._parts.trust
        zones = {*zones_of(trust.jurisdictions, trust.groups), *self._places()}
        for body in bodies:
            check_labels(labels_of(body), zones)
        token, future = self._parts.effect_runner.expect()
        self._parts.driver.feed(Submitted(token, tuple(decoded)))
        errors = await future
        return [
            {"kind": key_of(body).kind, "name": key_of(body).name, "accepted": not error,
             "reason": error}
            for body, error in zip(bodies, errors, strict=True)
        ]  # fmt: skip

    def _places(self) -> set[str]:
        """Jurisdictions of the members, because sites admitted by earlier versions may have any."""
        site = self._parts.site
        known = (site.identities.get(member) for member in site.swim.members())
        return {site.identity.claims.jurisdiction} | {
            one.claims.jurisdiction for one in known if one is not None
        }

    async def draft_job(self, spec: JobSpec) -> Job:
        """The job for an admin to sign: a fresh id, and a committee chosen and pinned.

        Raises:
            Busy: no committee can be formed now.
        """
        nonce = os.urandom(8)
        mark = hashlib.sha256(nonce + repr(spec).encode()).hexdigest()[:8]
        identifier = JobId(f"{spec.name}-{mark}")
        allowed = self._seats(spec)
        if not allowed:
            raise Busy(
                "no site may be in this job's committee",
                why=f"none that is alive is in {', '.join(spec.residency) or 'the cluster'}",
            )
        committee = choose_committee(identifier, allowed)
        job = spec.job(
            identifier=identifier, committee=committee,
            regions=choose_regions(identifier, spec.regions, allowed),
        )  # fmt: skip
        return spec.dated(job, wall_s())

    def without_data(self, dataset: str) -> str:
        """What the author should know if this site has no such data set; empty if it has."""
        return without_data(dataset, self._parts.site.settings.datasets)

    def _seats(self, spec: JobSpec) -> list[Seat]:
        """Living sites that may hold the register; unreachable ones only if there are no others."""
        site = self._parts.site
        places = (
            {} if site.is_draining or site.site_jobs.barred_because else {site.me: site.swim.record}
        )
        places |= {
            member.site: member.record
            for member in site.swim.members().values()
            if member.state == "alive" and member.record.status == "alive"
        }
        found = [
            (seat, bool(record.closed))
            for where, record in places.items()
            if (seat := self._seat(where)) is not None and self._may_hold(spec, where)
        ]
        return [seat for seat, is_closed in found if not is_closed] or [seat for seat, _ in found]

    def _seat(self, site: SiteId) -> Seat | None:
        claims = self._claims(site)
        return None if claims is None else Seat(site, claims.region, claims.tier)

    def _may_hold(self, spec: JobSpec, site: SiteId) -> bool:
        claims = self._claims(site)
        return claims is not None and is_within(
            claims.jurisdiction, spec.residency, self._parts.site.identities.groups
        )

    async def store_blob(self, stream: AsyncIterator[bytes]) -> Json:
        """Keep a blob under its digest. Keys: digest (hex of its manifest), bytes.

        Raises:
            Refused: larger than BLOB_BYTES_MAX. StoreFault: the disk is full.
        """
        digest = await self._parts.blobs.put_stream(stream)
        self._parts.driver.feed(BlobStored(digest))
        return {"digest": digest.hex(), "bytes": self._parts.blobs.size(digest)}

    async def create_token(self, request: TokenRequest) -> str:
        """Mint a single-use join token.

        Raises:
            Refused: this site is not an issuer, or the claims are not in the vocabulary.
        """
        return await self._parts.joining.create_token(request)

    async def release_model(self, model: str) -> Json:
        """Try a model version again that this site refused or quarantined; its crashes are forgotten.

        Args:
            model: ``name:version``.

        Returns:
            Keys: name, version, state (as in ``models``), reason: as they were before.

        Raises:
            NotFound: this site is not to serve such a model.
        """
        return self._parts.models.release(model)

    async def control_model(self, model: str, *, is_load: bool) -> None:
        """Load or unload a model at this site, durably and whatever the catalog says.

        Args:
            model: ``name`` or ``name:version``.
            is_load: serve it; returns when it is ready. False: serve it no more.

        Raises:
            NotFound: the catalog does not have it.
            Refused: its residency label keeps it away from here.
            UsageError: it cannot be loaded; says why.
            Busy: it is not ready yet.
        """
        await self._parts.models.control(model, OPERATOR, is_load=is_load)

    async def renew(self) -> Json:
        """Renew this site's certificate now; keys as of ``certificate`` in ``status``.

        Raises:
            Unreachable: nobody has renewed it; says what each has answered.
        """
        return await self._parts.renewing.renew_now()

    async def set_draining(self, draining: bool) -> None:  # noqa: FBT001 - the one thing it sets
        """Stop (or resume) taking forwarded requests and training rounds; local requests go on."""
        self._parts.driver.feed(DrainRequested(draining))

    async def leave(self) -> None:
        """Say goodbye to the members, then stop. Returns when the goodbye is sent."""
        self._parts.driver.feed(LeaveRequested())
        await asyncio.sleep(STOP_GRACE_S)
        self._parts.stop()

    async def stop(self) -> None:
        """Begin to stop; returns at once, so that the answer reaches the operator."""
        asyncio.get_running_loop().call_later(STOP_GRACE_S, self._parts.stop)

    async def doctor(self) -> list[Json]:
        """Checks that need the running daemon. Keys of each: check, ok (bool), evidence, mend."""
        parts = self._parts
        isolated = parts.site.is_isolated
        workers, gateway = parts.inference.workers, parts.inference.gateway
        workers_of_code = parts.inference.code_workers
        now = monotonic_s()
        checks = [
            ("members", not isolated, self._heard(isolated=isolated),
             "look at atoll peers --why"),
            *((one.child.name.replace("-", " "), one.is_running and not one.child.unsteady(now),
               one.child.unsteady(now) or one.child.state, "see the journal") for one in workers.all),
            ("gateway", gateway.state == "running" and not gateway.unsteady(now),
             gateway.unsteady(now) or gateway.state, "see the journal"),
            ("sandbox", "none" not in workers.sandbox, workers.sandbox,
             "use a kernel with Landlock (5.13 or later) and seccomp"),
            ("database", not self._store_troubles(), "; ".join(self._store_troubles()) or "sound",
             "free disk space; check the disk"),
            ("voting", not parts.site.site_jobs.barred_because,
             parts.site.site_jobs.barred_because or "this site votes in training jobs",
             "drain this site, remove its state folder and join again"),
            ("clock", abs(parts.site.clock_ahead_s) < DIFFERS_MS / 1000,
             f"{parts.site.clock_ahead_s:+.0f} s from the median of {parts.site.clocks_heard} members",
             "set it here or there: documents stamped 300 s ahead are refused; timedatectl status"),
        ]  # fmt: skip
        checks += reachability_checks(parts.site, self._obstacles())
        checks += [udp_check(parts.site, now), parts.models.check()]
        checks.append(self._damage())
        checks += [parts.site.duplicates.check(monotonic_s()), *parts.renewing.checks()]
        checks += [*parts.admin_trust.checks(), *parts.applications.checks()]
        checks += [
            ("code of models", False, text, "its log says why: atoll model logs")
            for text in workers_of_code.troubles(now)
        ]
        checks += [("trainers", False, text, "") for text in parts.trainers.memory.reports()]
        checks += [(f"hardware: {text[:40]}", False, text, "") for text in parts.hardware.findings]
        mend = (
            "keep both logs (atoll audit export), and ask who had access to that machine; if it was restored"
            " from a backup, `atoll audit accept NAME` ends this"
        )
        checks += [("audit log", False, text, mend) for text in parts.witnessing.reasons()]
        checks += [check() for check in self.more_checks]
        found = [
            {"check": name, "ok": ok, "evidence": evidence, "mend": "" if ok else mend}
            for name, ok, evidence, mend in checks
        ]
        found += [
            {"check": name, "ok": True, "evidence": text, "mend": mend}
            for name, text, mend in self._advice()
        ]
        return found + admin_limit_usage.checks(
            admin_limit_usage.uses(parts.site, parts.audit, parts.applications.here)
        )

    def _heard(self, *, isolated: bool) -> str:
        others = [*self._parts.site.swim.members()]
        if not isolated:
            return f"{len(others)} other sites known"
        named = ", ".join(self._name(site) for site in others[:NAMED_MAX])
        more = ", ..." * (len(others) > NAMED_MAX)
        heard = f"none of {len(others)} other sites is heard: {named}{more}"
        return "; ".join([heard, *self._parts.renewing.reasons(others)])  # it may have been revoked

    def _advice(self) -> list[tuple[str, str, str]]:
        """Things that work, but not as the operator intended: name of the check, evidence, remedy."""
        inference, site = self._parts.inference, self._parts.site
        found = [
            (
                "heat or power",
                text,
                "clean fans and filters, cool the room, or give the machine a larger power budget",
            )
            for text in self._parts.sensors.reasons()
        ]
        found += [
            (
                "fallback",
                text,
                "is the GPU there (nvidia-smi), and do `gpu` above and the model's notes say what it lacks?",
            )
            for text in (*inference.workers.fallbacks, *inference.code_workers.fallbacks)
        ]
        found += [
            ("model servers", text, "start that server, or correct its address in [upstreams]")
            for text in inference.code_workers.waiting()
        ]
        found += [
            (
                "rollout",
                text,
                "publish a better version, or try again: atoll rollout resume MODEL --again",
            )
            for text in site.site_blobs.rollouts.rollback_reasons()
        ]
        return found + [
            ("upgrade", text, "atoll upgrade status; atoll upgrade resume --again tries once more")
            for text in site.upgrade.reasons()
        ]

    # --- names -----------------------------------------------------------------------------------
    def _claims(self, site: SiteId) -> Any:
        own = self._parts.site.identity
        identity = own if site == own.site else self._parts.site.identities.get(site)
        return identity.claims if identity is not None else None

    def _name(self, site: SiteId) -> str:
        own = self._parts.site.identity
        identity = own if site == own.site else self._parts.site.identities.known(site)
        return identity.claims.name if identity is not None else short(site)


def _without_waiting(news: Json) -> Json:
    """A job's update for watchers, without what the job is waiting for just now."""
    return {**news, "reason": "", "activity": ""}


def _tombstone_row(job: Job, stone: Tombstone) -> Json:
    """As ``_brief``, for a job of which only a tombstone is left."""
    return {
        "id": job.id, "recipe": job.recipe, "code": job.code.hex(), "dataset": job.dataset, "state": stone.end,
        "phase": stone.end, "epoch": 0, "round": stone.round, "rounds": job.rounds,
        "reason": "its rounds are not kept any more", "aggregator": None, "activity": "over",
        "metrics": {}, "trained": None, "left_s": None,
    }  # fmt: skip


def _counted_name(one: Json, name: str) -> str:
    """Who made a counted update, for a person."""
    whose = f"region {one['region']} by {name}" if one.get("region") else name
    return f"{whose}, late from round {one['round']}" if one.get("round") else whose


def _plain(value: Any) -> Any:
    """Convert to what JSON can hold: bytes to hex, tuples to lists."""
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, dict):
        return {key: _plain(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_plain(item) for item in value]
    return value
