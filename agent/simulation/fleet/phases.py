"""What happens to a simulated fleet, one phase after the other, and what each one measures."""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from hashlib import sha256
from statistics import fmean, median
from typing import Final

from agent.foundation.ids import Digest, JobId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.membership.member_addresses import is_hidden
from agent.logic.membership.settings import Settings
from agent.logic.site.site_events_and_effects import BlobStored, CallReceived
from agent.simulation.fleet.host import Host, Process
from agent.simulation.fleet.scenario import EVENT_S
from agent.simulation.fleet.work import BLOB_BYTES
from agent.simulation.fleet.world import DATASET, Fleet
from agent.wire.catalog_documents import Body, Deployment, Job, ModelVersion, Rollout
from agent.wire.gateway_control_messages import model_key
from agent.wire.membership_records import Stage
from agent.wire.mesh_calls import Introduction, Push

Figures = dict[str, float]
"""By name, which ends in the unit; ``NEVER`` for something that did not happen."""

PATIENCE_S: Final = 180.0
"""Three times the longest goal."""
MEASURED_S, REST_S = 30.0, 10.0
"""Length of a measurement of traffic, and of the pause before it."""
SETTLED_S, SETTLED_SYNCS = 90.0, 1.5
"""A new fleet is idle only after so many seconds and periodic syncs: sites that have missed answers at their start
keep homes for a minute, and the first coordinates come with syncs."""
SLOW_RTT_S, SLOW_COMMIT_S = 0.3, 0.2
PUSHES: Final = 5


class _Meter:
    """Counts what the sites have sent since it was made, without the content of blobs and requests."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet, self._began = fleet, fleet.now
        self._before = {host: Counter(host.sent) for host in fleet.hosts}
        self._cpu_s = sum(process.cpu_s for process in fleet.running())

    def kb(self, host: Host, only: str = "") -> float:
        sent = host.sent - self._before[host]
        return (sent[only] if only else sent.total() - sent["content"] - sent["requests"]) / 1e3

    def mean_kb(self) -> float:
        return fmean(self.kb(process.host) for process in self._fleet.running())

    def rates(self) -> Figures:
        seconds = self._fleet.now - self._began
        most = max(self.kb(host) for host in self._fleet.hosts)
        running = self._fleet.running()
        cpu_s = (sum(process.cpu_s for process in running) - self._cpu_s) / len(running)
        return {
            "sent kB/s": self.mean_kb() / seconds,
            "busiest site kB/s": most / seconds,
            "CPU %": 100 * cpu_s / seconds,
            "gossip kB/s": fmean(self.kb(process.host, "gossip") for process in running) / seconds,
        }


def _agrees(fleet: Fleet) -> Callable[[Process], bool]:
    """Whether a site sees exactly the sites that it can reach as alive, with their present boot, homes and models."""

    def agrees(process: Process) -> bool:
        members = process.site.swim.members()
        for host in fleet.hosts:
            seen, other = members.get(host.id), host.process
            if other is None or host.side != process.host.side:
                if seen is None or seen.state != "dead":
                    return False
            elif other is not process:
                if seen is None or seen.state != "alive":
                    return False
                known, true = seen.record, other.site.swim.record
                if known.sequence != true.sequence and (
                    known.boot_epoch != true.boot_epoch
                    or {served.key for served in known.serving} != {served.key for served in true.serving}
                    or (true.homes and set(true.homes).isdisjoint(known.homes))
                ):
                    return False
        return process.host.router is None or is_hidden(process.site.swim.record)

    return agrees


def _serves(name: str, version: str) -> Callable[[Process], bool]:
    key = model_key(name, version)
    return lambda process: any(served.key == key for served in process.site.swim.record.serving)


def _serves_all(process: Process) -> bool:
    return len(process.site.swim.record.serving) >= len(process.site.site_models.items)


def _push(fleet: Fleet, origin: Process, name: str, version: str, *others: Body) -> ModelVersion:
    digest = Digest(sha256(f"{name}:{version}".encode()).digest())
    model = ModelVersion(name, version, digest, BLOB_BYTES, "onnx", (), origin=origin.host.id)
    origin.host.blobs.add(digest)
    origin.do(EVENT_S, origin.feed, BlobStored(digest))
    fleet.submit(origin, model, *others)
    return model


def _any_site(fleet: Fleet) -> Process:
    return fleet.rng.choice(fleet.running())


# --- the phases ------------------------------------------------------------------------------------
def start(fleet: Fleet) -> Figures:
    """All sites start, and are told of each other as if they had joined."""
    fleet.power_on(fleet.hosts, 1.0)
    everybody = tuple(Introduction(process.host.keys.passport, process.site.swim.signed) for process in fleet.running())
    for process in fleet.running():
        process.do(EVENT_S, process.feed, CallReceived(0, process.host.id, Push(everybody, ())))
    fleet.run(2.0)
    return {"views agree s": 2.0 + fleet.wait(_agrees(fleet), PATIENCE_S)}


def deploy(fleet: Fleet) -> Figures:
    """A model is pushed for all sites; from then on, some of them forward requests for it."""
    meter = _Meter(fleet)
    _push(fleet, _any_site(fleet), "model", "1", Deployment("model", "1", ()))
    served_s = fleet.wait(_serves("model", "1"), PATIENCE_S)
    known_s = served_s + fleet.wait(_agrees(fleet), PATIENCE_S)
    if known_s != NEVER:
        fleet.gateways.start_applications("model")
    return {"all serve s": served_s, "views agree s": known_s, "sent kB": meter.mean_kb()}


def _traffic(fleet: Fleet, rest_s: float) -> Figures:
    fleet.run(rest_s)
    meter = _Meter(fleet)
    fleet.run(MEASURED_S)
    return meter.rates()


def idle(fleet: Fleet) -> Figures:
    """Nothing happens."""
    settled_at = max(SETTLED_S, SETTLED_SYNCS * Settings.wan().sync_period_s(len(fleet.hosts)))
    return _traffic(fleet, max(REST_S, settled_at - fleet.now))


def load(fleet: Fleet) -> Figures:
    """Each site is half loaded."""
    fleet.gateways.utilisation = 0.5
    figures = _traffic(fleet, REST_S)
    fleet.gateways.utilisation = 0.0
    times_s = [time_s for time_s in fleet.gateways.times_s if time_s is not None]
    return figures | ({"forwarded request, median ms": 1000 * median(times_s)} if times_s else {})


def change(fleet: Fleet) -> Figures:
    """Three documents change, one after the other; the slowest change and the most costly change are reported."""
    times_s, sent_kb = [], []
    for number in range(3):
        meter, origin = _Meter(fleet), _any_site(fleet)
        before = origin.site.catalog.digest8
        fleet.submit(origin, Deployment(f"other-{number}", "1", (), is_active=False))
        times_s.append(fleet.wait(lambda process: process.site.catalog.digest8 != before, PATIENCE_S))  # noqa: B023 - called at once
        fleet.run(REST_S)
        sent_kb.append(fmean(meter.kb(process.host, "catalog") for process in fleet.running()))
    return {"at all sites s": max(times_s), "sent kB": max(sent_kb)}


def push(fleet: Fleet) -> Figures:
    """Models are pushed, each at one site for one other; the slowest counts."""
    times_s = []
    for number in range(PUSHES):
        origin, target = fleet.rng.sample(fleet.running(), 2)
        name = f"single-{number}"
        place = Deployment(name, "1", (target.site.identity.claims.name,))
        model, serves = _push(fleet, origin, name, "1", place), _serves(name, "1")
        took_s = fleet.wait(lambda process: process is not target or serves(process), PATIENCE_S, 0.05)  # noqa: B023 - called at once
        times_s.append(took_s - fleet.work.transfer_s.get((target.host.id, model.manifest), 0.0))
    return {"served, without the transfer s": max(times_s)}


def rollout(fleet: Fleet) -> Figures:
    """A second version replaces the first in three waves, each observed for five seconds."""
    meter = _Meter(fleet)
    waves = Rollout("1", 1, observe_s=5.0)
    _push(fleet, _any_site(fleet), "model", "2", Deployment("model", "2", (), rollout=waves))

    def has_ended(process: Process) -> bool:
        part = process.site.site_blobs.rollouts.parts.get("model")
        return part is not None and part.state.stage is Stage.ENDED

    ended_s = fleet.wait(has_ended, 2 * PATIENCE_S)
    fleet.wait(_agrees(fleet), PATIENCE_S)
    return {"ended s": ended_s, "sent kB": meter.mean_kb()}


def deaths(fleet: Fleet) -> Figures:
    """A tenth of the sites loses power."""
    fleet.power_off(fleet.rng.sample(fleet.hosts, max(1, len(fleet.hosts) // 10)))
    return {"views agree s": fleet.wait(_agrees(fleet), PATIENCE_S)}


def partition(fleet: Fleet) -> Figures:
    """A third is cut off for a minute, and returns."""
    public = [host for host in fleet.hosts if host.router is None]
    hidden = [host for host in fleet.hosts if host.router is not None]
    fleet.cut_off([*public[::3], *hidden[::3]])
    fleet.run(60.0)
    fleet.heal()
    return {"views agree s": fleet.wait(_agrees(fleet), PATIENCE_S)}


def power(fleet: Fleet) -> Figures:
    """All sites lose power, and start again within five seconds."""
    fleet.power_off(fleet.hosts)
    fleet.run(10.0)
    meter = _Meter(fleet)
    fleet.power_on(fleet.hosts, 5.0)
    agreed_s = 5.0 + fleet.wait(_serves_all, PATIENCE_S) + fleet.wait(_agrees(fleet), PATIENCE_S)
    if agreed_s != NEVER and all(process.site.swim.record.serving for process in fleet.running()):
        fleet.gateways.start_applications("model")
    return {"views agree s": agreed_s, "sent kB": meter.mean_kb()}


def _job(fleet: Fleet, rounds: int) -> Job:
    public = [process.host.id for process in fleet.running() if process.host.router is None]
    committee = tuple(fleet.rng.sample(public, 5 if len(public) >= 5 else 3))  # noqa: PLR2004 - the two sizes
    name = JobId(f"job-{fleet.rng.getrandbits(32):08x}")
    return Job(name, "mnist-2nn", DATASET, committee, rounds, 1, 8, 0.1, 1, 2, 60.0, "", ())


def _wait_for(fleet: Fleet, the_job: Job, rounds: int) -> float:
    """Seconds until an aggregator has committed so many rounds; 0: until one is elected."""
    began = fleet.now
    while fleet.now - began <= PATIENCE_S:
        for process in fleet.running():
            machine = process.site.site_jobs.machines.get(the_job.id)
            if machine is None or machine.aggregation is None:
                continue
            if rounds <= (0 if machine.value is None else machine.value.round):
                return fleet.now - began
        fleet.run(0.1)
    return NEVER


def sampling(fleet: Fleet) -> Figures:
    """A job samples a tenth of the sites for each round; its second round is measured."""
    the_job = replace(_job(fleet, 100), sites_per_round=max(2, len(fleet.hosts) // 10))
    origin = _any_site(fleet)
    fleet.submit(origin, the_job)
    first_s, meter = _wait_for(fleet, the_job, 1), _Meter(fleet)
    round_s = _wait_for(fleet, the_job, 2)
    sent_kb = {host: meter.kb(host, "jobs") + meter.kb(host, "blobs") for host in fleet.hosts}
    content_kb = max(meter.kb(host, "content") for host in fleet.hosts)
    _wait_for(fleet, the_job, 3)  # its invitations, like the end of the first, are in the measured time
    trained = fleet.work.trained
    involved = {host.id for n in (1, 2, 3) for host in trained.get((the_job.id, n), ())}
    others = [host for host in fleet.hosts if host.id not in {*involved, *the_job.committee}]
    figures = {
        "first round s": first_s,
        "round s": round_s,
        "sites that train": len(trained.get((the_job.id, 2), ())),
        "sent by the others kB": sum(sent_kb[other] for other in others if other.has_data),
        "sites without data that are asked": sum(sent_kb[other] > 0 for other in others if not other.has_data),
        "most content sent MB": content_kb / 1e3,
    }
    fleet.submit(origin, replace(the_job, is_cancelled=True))
    fleet.run(REST_S)
    return figures


def election(fleet: Fleet) -> Figures:
    """A job is submitted while all links take 300 ms and all disks 200 ms."""
    plan, the_job, origin = fleet.plan, _job(fleet, 1), _any_site(fleet)
    usual = plan.rtt_s, plan.commit_s
    plan.rtt_s, plan.commit_s = (SLOW_RTT_S, SLOW_RTT_S), SLOW_COMMIT_S
    fleet.submit(origin, the_job)
    elected_s = _wait_for(fleet, the_job, 0)
    plan.rtt_s, plan.commit_s = usual
    fleet.submit(origin, replace(the_job, is_cancelled=True))
    return {"elected s": elected_s}


PHASES: Final[dict[str, Callable[[Fleet], Figures]]] = {
    phase.__name__: phase
    for phase in (start, deploy, idle, load, change, push, rollout, deaths, partition, power, sampling, election)
}


def run_phase(fleet: Fleet, name: str) -> Figures:
    """Run a phase; its figures include the failed requests, and the sites that were wrongly declared dead."""
    fleet.wrong_deaths.clear()
    (times_s := fleet.gateways.times_s).clear()
    return PHASES[name](fleet) | {
        "requests": len(times_s),
        "failed requests": times_s.count(None),
        "wrong deaths": len(fleet.wrong_deaths),
    }


def has_failed(figures: Figures) -> bool:
    """Whether something did not happen, a request failed, or a site was wrongly declared dead."""
    return NEVER in figures.values() or bool(figures["failed requests"] or figures["wrong deaths"])
