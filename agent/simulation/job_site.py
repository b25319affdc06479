"""One simulated site of a job: what survives a crash, what does not, and how its machines are fed."""

from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Any

from agent.federation.job_state_machine import JobMachine
from agent.federation.state import events as job_events
from agent.federation.state.events import JobEffect, JobEvent
from agent.federation.state.tombstone import TABLE, Tombstone, read
from agent.foundation.database_write_requests import Delete
from agent.foundation.ids import Digest, JobId, SiteId
from agent.foundation.state_machine_interface import NEVER, Woke
from agent.site.jobs import SiteJobs
from agent.site.models.blob_labels import BlobLabels
from agent.wire.mesh_calls import Declined

JOB = JobId("simulated-00000001")
AGAIN = JobId("simulated-00000002")
"""The same job, submitted once more."""
Row = dict[str, Any]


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
    disk: dict[str, dict[tuple[Any, ...], Row]] = field(default_factory=dict)
    blobs: set[Digest] = field(default_factory=set)
    secrets: set[tuple[JobId, int, bytes]] = field(default_factory=set)
    """Job, round and key of the vectors that it keeps for secure sums."""
    barred_because: str = ""
    labels: BlobLabels = field(default_factory=BlobLabels)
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
