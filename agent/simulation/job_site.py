"""One simulated site of a job: its scenario, what survives a crash, and how its machines are fed."""

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any, Literal, Protocol

from agent.foundation.database_write_requests import Delete
from agent.foundation.ids import Digest, JobId, SiteId
from agent.foundation.state_machine_interface import NEVER, Woke
from agent.logic.bundles.error_summary import Cause
from agent.logic.federation.job_state_machine import JobMachine
from agent.logic.federation.state import events as job_events
from agent.logic.federation.state.events import JobEffect, JobEvent
from agent.logic.federation.state.tombstone import TABLE, Tombstone, read
from agent.logic.site.jobs import SiteJobs
from agent.logic.site.models.blob_labels import BlobLabels
from agent.simulation.job_checks import JobRecording
from agent.simulation.network import Faults, Network
from agent.wire.catalog_documents import Job, Repeat
from agent.wire.mesh_calls import Declined

JOB = JobId("simulated-00000001")
AGAIN = JobId("simulated-00000002")
"""The same job, submitted once more."""
Row = dict[str, Any]
Lie = Literal["", "cohort", "split", "few", "restart", "backup"]
"""What the aggregator tries: a second cohort after a restart of all sites; other survivors for half of the sites; too
few survivors; other survivors once the sum is open, after all sites were restarted, or restored from a backup."""


@dataclass(frozen=True, slots=True)
class SharedData:
    """A job's shared dataset, and how the sites train on it."""

    shards: tuple[int, ...]
    """The samples to train on in each shard."""
    passes: int = 0
    round_steps: int = 0
    round_seconds: float = 0.0
    batch: int = 4
    speeds: tuple[float, ...] = (40.0, 40.0, 80.0, 10.0)
    """Samples a second, for the sites in turn."""
    fetch_s: float = 0.3
    """Time to fetch a shard."""
    takes_all: bool = False
    """The job's code takes a round's samples at once, and cannot be stopped in time."""


@dataclass(frozen=True, slots=True)
class JobScenario:
    """Size, duration and faults of a run."""

    sites: int = 8
    committee: int = 3
    rounds: int = 4
    seconds: float = 60.0
    """Virtual time with faults."""
    patience_s: float = 400.0
    """Time after the last fault in which the job has to end on all sites."""
    loss: float = 0.03
    """Probability that a request or reply is lost: the call breaks, and the other site may have acted."""
    duplicate: float = 0.03
    delay_mean_s: float = 0.02
    commit_mean_s: float = 0.005
    fault_every_s: float = 4.0
    kills: int = 3
    """Times the aggregator is killed a few effects after some random moment."""
    gone: int = 1
    """Sites whose disks are lost for ever; never a majority of the committee."""
    train_mean_s: float = 2.0
    fetch_failure: float = 0.1
    attempt_failure: float = 0.05
    poison: float = 0.03
    """Updates that make the aggregation fail, naming them."""
    work_failure: float = 0.05
    idle_sites: float = 0.15
    """Share of sites that neither train nor aggregate."""
    publish: str = "model"
    cancel: bool = False
    recover: bool = False
    """A majority of the committee is lost for ever at once; an operator revokes it and takes over."""
    turnover: int = 0
    """Committee members whose disks are lost for ever and which are then revoked, each when the one
    before it has been replaced."""
    sites_min: int = 2
    sites_per_round: int = 0
    patience: int = 0
    evaluate_only: bool = False
    """The job starts from a file that comes with its code; it needs ``has_code``, one round and no ``publish``."""
    staleness_max: int = 0
    regions: int = 0
    """If there are any, one more region holds sites that take part by themselves."""
    local_rounds_max: int = 0
    has_loners: bool = True
    hub: Literal["none", "committee", "other"] = "none"
    """If set, one site reaches all others, which do not reach each other; the value says whether it is on the
    committee."""
    late: float = 0.3
    """Share of sites that start in the middle of the job."""
    work_s: tuple[float, float] = (0.05, 1.0)
    """Least and greatest time of a mean, of first parameters and of an export."""
    jobs_kept: int = 500
    """0: a job is replaced by its tombstone as soon as it is over and its history known."""
    link_bytes_per_s: float = 0.0
    """Rate of each site's link, which carries one blob at a time; 0: fetches take a random time."""
    outer: Literal["none", "momentum"] = "none"
    ranges: int = 1
    update_bits: Literal[32, 8, 4] = 32
    result_bits: Literal[32, 8, 4] = 32
    overlap: float = 0.0
    miscalculating: tuple[int, ...] = ()
    """Sites that get other bytes from a small result than all others."""
    correction: Literal["none", "scaffold"] = "none"
    has_code: bool = False
    """The job has its own code: one site has it at first, and each operator approves it some time later."""
    faulty_code: int = 0
    """Number of sites, from the first, at which the job's code fails whenever it runs."""
    fault: Cause = "code"
    """Why it fails: ``site`` if the data there cannot be read."""
    again: bool = False
    """The same job is submitted once more while the first one runs: both make the same bytes."""
    secure_sum: bool = False
    """It needs a ``sites_min`` of at least 3, or regions of at least 3 sites and no loners."""
    repeat: Repeat | None = None
    is_gated: bool = False
    """A model with a clearly lower score than its start is held back. Scores are random, so that is common."""
    lie: Lie = ""
    """A job whose aggregator lies may fail, or never end."""
    shared: SharedData | None = None


@dataclass(slots=True)
class JobSite:
    """One site: what survives a crash (disk, blobs), and what does not."""

    index: int
    id: SiteId
    is_idle: bool
    site_jobs: SiteJobs | None = None
    boot_epoch: int = 0
    is_up: bool = False
    is_gone: bool = False
    is_hidden: bool = False
    is_metered: bool = False
    disk: dict[str, dict[tuple[Any, ...], Row]] = field(default_factory=dict)
    blobs: set[Digest] = field(default_factory=set)
    secrets: set[tuple[JobId, int, bytes]] = field(default_factory=set)
    """Job, round and key of the vectors that it keeps for secure sums."""
    barred_because: str = ""
    labels: BlobLabels = field(default_factory=BlobLabels)
    arriving: set[Digest] = field(default_factory=set)
    forgotten: set[Digest] = field(default_factory=set)
    """Blobs that machines no longer see as held, though their removal waits for the disk, as in the real site."""
    view: set[int] = field(default_factory=set)
    queue: deque[list[JobEffect]] = field(default_factory=deque)
    is_writing: bool = False
    calls: Any = None
    asked: dict[int, int] = field(default_factory=dict)
    callers: dict[int, tuple[int, int]] = field(default_factory=dict)
    timer: int = 0
    timer_at: float = NEVER
    kill_after: int | None = None
    read: Counter[JobId] = field(default_factory=Counter)
    """Committed rounds of each job that this site has read in all its processes, according to its rows."""
    knows_of_cancellation: bool = False
    has_approved: bool = False
    """The operator allows the job's own code."""
    over: set[JobId] = field(default_factory=set)
    """Jobs whose end its machines have reported."""
    wall_offset_s: float = 0.0
    """Error of the wall clock; it jumps, and nothing may depend on it."""
    buried: list[Row] = field(default_factory=list)
    """Removed rows of rounds, for the checks."""
    at_once: tuple[float, int] = (-1.0, 0)
    second: tuple[int, Counter[tuple[int, str]]] = (-1, Counter())

    def is_over(self, job: JobId = JOB) -> bool:
        """Whether the job is over at this site; a region's job ends with the whole one."""
        return whole(job) in self.over

    @property
    def machine(self) -> JobMachine | None:
        """The machine of the whole job."""
        return None if self.site_jobs is None else self.site_jobs.machines.get(JOB)

    def tombstones(self) -> dict[bytes, Tombstone]:
        """Read the tombstones back, as ``daemon.core.startup_state_loading`` does."""
        return dict(read(row) for row in self.disk.get(TABLE, {}).values())

    def bury(self, write: Delete) -> None:
        """Remove a row; rows of rounds are remembered for the checks."""
        row = self.disk.get(write.table, {}).pop(write.key, None)
        if row is not None and write.table == "rounds":
            self.buried.append(row)

    def rows(self, table: str, job: JobId = JOB) -> list[Row]:
        """Rows of ``job`` on its disk, in order."""
        found = sorted(self.disk.get(table, {}).items())
        gone = self.buried if table == "rounds" else []
        return [row for row in (*gone, *(row for _, row in found)) if row["job"] == job]


class FleetAccess(Protocol):
    """What the parts that act for a site may use of ``job_fleet.Fleet``, which builds them."""

    rng: Random
    scenario: JobScenario
    faults: Faults
    network: Network[int]
    sites: list[JobSite]
    by_id: list[int]
    index: dict[SiteId, int]
    job: Job
    evidence: JobRecording
    books: dict[JobId, JobRecording]
    is_calm: bool
    revoked: set[SiteId]

    def start(self, site: JobSite) -> None:
        """Start a new process of the site."""

    def crash(self, site: JobSite) -> None:
        """Kill the site's process."""

    def region(self, number: int) -> str:
        """Return the region of the site with that number."""

    def lives(self, site: JobSite, boot: int) -> bool:
        """Whether the process of that boot still runs."""

    def later(self, site: JobSite, at: float, event: JobEvent) -> None:
        """Feed the event at that time."""

    def when_running(self, site: JobSite, boot: int, action: Callable[..., None], *arguments: object) -> None:
        """Run the action once the site is not paused."""

    def feed(self, site: JobSite, event: JobEvent, job: JobId = JOB) -> None:
        """Give the site's machines one event, and carry out their effects."""


def whole(job: JobId) -> JobId:
    """The job that was submitted, of which ``job`` may be a region's part."""
    return AGAIN if job == AGAIN else JOB


def dispatch(site_jobs: SiteJobs, event: JobEvent, job: JobId, now: float) -> list[JobEffect]:
    """Give an event to the jobs, as ``site.Site`` does."""
    effects: list[JobEffect] | None
    match event:
        case job_events.Called(call, _, message):
            name = JobId(getattr(message, "job", ""))
            stone = site_jobs.tombstone(name)
            unknown = Declined("this site knows no such job")
            if name in site_jobs.machines:
                effects = site_jobs.step(name, event, now)
            else:
                effects = [job_events.SendReply(call, stone.reply(name) if stone else unknown)]
        case job_events.Replied():
            effects = site_jobs.replied(event, now)
        case job_events.Persisted(token):
            effects = site_jobs.persisted(token, now)
        case job_events.BlobStored() | job_events.BlobFailed() | job_events.BlobLoaded():
            effects = site_jobs.blob(event, now)
        case job_events.ViewChanged():
            effects = site_jobs.step_all(event, now)
        case Woke():
            effects = site_jobs.woke(now)
        case _:
            effects = site_jobs.step(job, event, now)
    return [
        effect
        for effect in effects or []
        if not (isinstance(effect, job_events.ForgetBlob) and _is_needed(site_jobs, effect.digest))
    ]


def _is_needed(site_jobs: SiteJobs, digest: Digest) -> bool:
    """Whether any job of this site still needs the blob that one of them would forget."""
    return any(machine.needs(digest) for machine in site_jobs.machines.values())
