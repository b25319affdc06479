"""Records what simulated sites do, for the checks of ``job_checks``."""

from collections import Counter
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Any

from agent.foundation.database_write_requests import Put
from agent.foundation.ids import Digest, JobId, SiteId
from agent.logic.federation.rounds.participant import Participant
from agent.logic.federation.state import events as job_events
from agent.logic.federation.state.events import JobEffect
from agent.logic.federation.state.job_register_transitions import ENDED, JobValue, decode
from agent.logic.federation.state.tombstone import TABLE
from agent.simulation.job_checks import ASKS_PER_SECOND_MAX, Dropped
from agent.simulation.job_site import FleetAccess, JobSite, whole
from agent.wire.messagepack_codec import unpack

ALL_ROUNDS = 1_000_000
"""Stands for all rounds of a job that is over."""
Choice = tuple[JobId, int, bytes]
"""A job's register and a ballot."""


def value_of(data: bytes) -> JobValue:
    """Decode a proposed value."""
    value = decode(data)
    assert value is not None
    return value


def named_by(value: JobValue) -> set[Digest]:
    """All blobs that ``value`` names."""
    names = [value.parameters, value.contributions, value.exported, value.carried]
    if value.above is not None:
        names += [value.above.parameters, value.above.told]
    if value.sum is not None:
        names += [value.sum.cohort, value.sum.tally, value.sum.masked]
    return {name for name in names if name is not None}


class JobRecorder:
    """Records the effects of all sites of ``fleet``."""

    def __init__(self, fleet: FleetAccess) -> None:
        self._fleet = fleet
        self.trace = sha256()
        """Hash of everything that happened, in order."""
        self.taken_at: dict[tuple[Choice, SiteId], float] = {}
        """When each acceptor accepted each value; its disk may have been slower."""

    def log(self, site: JobSite, what: str) -> None:
        """Add one event to the trace."""
        self.trace.update(f"{self._fleet.network.now:.6f} {site.index} {what}\n".encode())

    def see(self, site: JobSite, effects: Sequence[JobEffect]) -> None:
        """Record the effects of one step of a site's machines."""
        self.log(site, " ".join([type(effect).__name__ for effect in effects]))
        for effect in effects:
            self._see(site, effect)
        participant = None if site.machine is None else site.machine.participant
        update = participant and participant.update
        if update and isinstance(participant, Participant) and participant.leases.void == update.digest:
            self._fleet.evidence.voided.add((site.index, update.round))

    def _see(self, site: JobSite, effect: JobEffect) -> None:
        match effect:
            case job_events.Ask(call, target, message):
                kind = type(message).__name__
                self.trace.update(f"{call} {kind} {self._fleet.index[target]}".encode())
                self._count(site, self._fleet.index[target], kind)
                job = whole(JobId(getattr(message, "job", "")))
                machine = None if site.site_jobs is None else site.site_jobs.machines.get(job)
                # The news of the end may be passed on; ``JobWorld`` checks that this stops, too.
                is_news = getattr(message, "has_ended", False) or kind == "JobProgressRequest"
                if site.is_over(job) and machine is not None and machine.is_over and not is_news:
                    self._fleet.evidence.after_the_end.append(f"site {site.index} sends {kind} after the end")
            case job_events.Train() if site.is_over(effect.job.id):
                self._fleet.evidence.after_the_end.append(f"site {site.index} trains after the end")
            case job_events.FetchBlob(digest):
                self._count(site, -1, f"fetch {digest.hex()[:8]}")
            case job_events.ForgetBlob(digest):
                self._see_forgotten(site, digest)
            case job_events.Persist(writes):
                for write in writes:
                    if isinstance(write, Put):
                        self._see_row(site, write)
            case _:
                pass

    def _see_forgotten(self, site: JobSite, digest: Digest) -> None:
        site.forgotten.add(digest)
        machines = {} if site.site_jobs is None else site.site_jobs.machines
        for name, machine in machines.items():
            if machine.needs(digest):
                self._fleet.evidence.unheld.append(f"site {site.index} removes what {name} needs")
        for job, book in self._fleet.books.items():
            origin = book.updates.get(digest)
            if origin is not None and origin[0] == site.id:
                self._drop(site, job, origin[1], origin[2])

    def _see_row(self, site: JobSite, write: Put) -> None:
        row: Mapping[str, Any] = write.row
        if write.table == TABLE:
            site.read.update(dict.fromkeys(self._fleet.books, ALL_ROUNDS))
            return
        if write.table == "meta":
            return
        job: JobId = row["job"]
        book = self._fleet.books[job]
        if write.table == "jobs":
            value = unpack(JobValue, row["value"])
            values = book.told if row["note"] else book.believed
            values.append((site.index, value))
            if value.state in ENDED:
                ended = [job_id for job_id in self._fleet.books if whole(job_id) == whole(job)]
                site.read.update(dict.fromkeys(ended, ALL_ROUNDS))  # its region's, too
            site.read[job] = max(site.read[job], value.round)
        elif write.table == "rounds":
            site.read[job] = max(site.read[job], row["round"])
        elif write.table == "register" and row["value"] is not None:
            book.proposed.append(value_of(row["value"]))
            ballot = (job, row["accepted_number"], row["accepted_proposer"])
            self.taken_at.setdefault((ballot, site.id), self._fleet.network.now)
        elif write.table == "updates" and row["state"] != "open":
            self._drop(site, job, row["round"], row["base"])

    def _drop(self, site: JobSite, job: JobId, round_: int, base: Digest) -> None:
        if not self._fleet.scenario.cancel:
            self._fleet.books[job].dropped.append(Dropped(site.index, round_, site.read[job], base))

    def _count(self, site: JobSite, target: int, kind: str) -> None:
        second = int(self._fleet.network.now)
        if site.second[0] != second:
            site.second = (second, Counter())
        site.second[1][target, kind] += 1
        if site.second[1][target, kind] == ASKS_PER_SECOND_MAX:
            self._fleet.evidence.loops.append(f"site {site.index} asks {target} for {kind} without end at {second} s")
