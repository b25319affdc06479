"""Sites that run the real ``JobMachine`` of one job, and simulate what the daemon does around it.

Calls are request and reply with a time-out (a connection that breaks may repeat the request); effects
wait for the commit of the rows before them; a crash loses what was not yet committed, and memory,
labels and children. Blobs are fetched from sites that hold *and label* them. Training takes random time and may
fail or give a poisoned update; aggregation is a hash of its input. All that the checks need is recorded as evidence.
"""

import json
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from hashlib import sha256
from itertools import count
from random import Random

from agent.features.privacy.logic.protections import PrivacyProtections
from agent.foundation.database_write_requests import Put
from agent.foundation.ids import Digest, JobId, SiteId
from agent.foundation.state_machine_interface import NEVER, Woke
from agent.logic.bundles.code_bundle import RECIPE, CodeBundle, SourceFile
from agent.logic.election.committee_reconfiguration import CommitteeRoster
from agent.logic.election.committee_selection import CommitteeCandidate, choose_committee
from agent.logic.federation.job_state_machine import Restored
from agent.logic.federation.rounds.participant import WORK_KEY, Update, UpdateWork
from agent.logic.federation.rounds.small_results import RESULTS_KEPT
from agent.logic.federation.standby import RECOVERY_KEY, RecoveryState
from agent.logic.federation.state import events as job_events
from agent.logic.federation.state.events import JobEffect, JobEvent
from agent.logic.federation.state.history import read_back
from agent.logic.federation.state.job_register_transitions import Contributions, JobValue
from agent.logic.federation.state.region import regional
from agent.logic.federation.state.sum_memory import SUM_KEY, StoredSums
from agent.logic.federation.state.tombstone import TABLE, Tombstone
from agent.logic.site.jobs import SiteJobs
from agent.logic.training.parameter_header import header_of
from agent.logic.training.safetensors_header import start_label
from agent.simulation.job_checks import EFFECTS_AT_ONCE_MAX, Chosen, JobRecording, named
from agent.simulation.job_recorder import Choice, JobRecorder, named_by, value_of
from agent.simulation.job_site import AGAIN, JOB, JobScenario, JobSite, Row, dispatch
from agent.simulation.job_site_effects import SimulatedContext, SimulatedEffects, carries, parts_named
from agent.simulation.network import Faults, Network
from agent.simulation.secure_sums.effects import SimulatedSums
from agent.wire.catalog_documents import Job, Privacy, Region
from agent.wire.mesh_calls import Accept, Call, Notice, Reply
from agent.wire.messagepack_codec import unpack


@dataclass(frozen=True, slots=True)
class JobsUnderTest:
    """Parts that a test can replace; each default is the real one."""

    tombstones: Callable[[JobSite], Mapping[bytes, Tombstone]] = JobSite.tombstones
    """Reads the tombstones back when a site starts."""
    effects: type[SimulatedEffects] = SimulatedEffects


@dataclass(frozen=True, slots=True)
class _Request:
    call: int
    message: Call


@dataclass(frozen=True, slots=True)
class _Response:
    call: int
    reply: Reply | None


KEYS = {
    "register": ("job",),
    "jobs": ("job",),
    "updates": ("job", "round"),
    "rounds": ("job", "round"),
    "meta": ("key",),
    TABLE: ("job",),
}


AGAIN_AFTER_S = 2.0
CODE = CodeBundle("model.py", (SourceFile("model.py", b"class Model: ...\n"),)).packed()
_HEADER = b'{"a":{"dtype":"F32","shape":[],"data_offsets":[0,4]}}'
BASE = len(_HEADER).to_bytes(8, "little") + _HEADER + bytes(4)
START = header_of(start_label(()), {"a": ()})[0] + bytes(4)


class TightLoop(Exception):
    """A machine causes effects without end and lets no time pass."""


class Fleet:
    """The sites of one run; ``job_world.JobWorld`` causes their faults."""

    def __init__(self, rng: Random, scenario: JobScenario, parts: JobsUnderTest) -> None:
        """Nothing happens before ``run``."""
        self.rng, self.scenario, self._parts = rng, scenario, parts
        self.faults = Faults(scenario.loss, scenario.duplicate, 0.002, scenario.delay_mean_s)
        self.network: Network[int] = Network(rng, self._deliver, self.faults)
        ids = [SiteId(sha256(b"job site %d" % n).digest()) for n in range(scenario.sites)]
        self._regions = scenario.regions + scenario.has_loners if scenario.regions else 5
        seats = [CommitteeCandidate(site, self.region(n), "core") for n, site in enumerate(ids)]
        committee = choose_committee(JOB, seats, scenario.committee)
        regions = [
            Region(name, choose_committee(JOB, [s for s in seats if s.region == name], 3))
            for name in (self.region(n) for n in range(scenario.regions))
        ]
        idle = _draw_idle_sites(rng, scenario)
        self.sites = [JobSite(n, site, idle[n]) for n, site in enumerate(ids)]
        self.by_id = sorted(range(len(ids)), key=lambda n: ids[n])
        self.index = {site: n for n, site in enumerate(ids)}
        self.job = _simulated_job(scenario, committee, regions, sites_min=self._least(regions, idle))
        rounds = scenario.rounds * (scenario.repeat.cycles_max if scenario.repeat else 1)
        self.evidence = JobRecording(committee, rounds, scenario.staleness_max, carries(self.job))
        self.evidence.sites_per_round = scenario.sites_per_round
        self.evidence.patience, self.evidence.evaluate_only = (self.job.patience, self.job.evaluate_only)
        if scenario.shared:
            self.evidence.shards, self.evidence.passes = scenario.shared.shards, scenario.shared.passes
        self.books = {JOB: self.evidence}
        """Evidence of the whole job, and of each region."""
        self.committees = {JOB: committee}
        for region in regions:
            self._add_region(region)
        self.jobs = [self.job]
        if scenario.again:
            self.jobs.append(replace(self.job, id=AGAIN))
            self.committees[AGAIN] = committee
            self.books[AGAIN] = JobRecording(
                committee, scenario.rounds, scenario.staleness_max, carries(self.job), blobs=self.evidence.blobs
            )
        self._accepted: defaultdict[Choice, set[SiteId]] = defaultdict(set)
        self._chosen: set[Choice] = set()
        self._effects = parts.effects(self)
        self._sums = SimulatedSums(self, self._effects)
        for book in self.books.values():
            book.is_secure = scenario.secure_sum
        self.recorder = JobRecorder(self)
        self.hub = self._choose_hub(committee)
        self.cut_spokes()
        self.is_calm = self.is_cancelled = False
        self.revoked: set[SiteId] = set()
        self.roster = CommitteeRoster(0, committee, ())
        """The newest committed roster."""
        self.cut: tuple[float, frozenset[SiteId]] | None = None
        self.asks = 0
        self.finished_at: float | None = None

    def _add_region(self, region: Region) -> None:
        """Record the committee and the evidence of a region's own job."""
        within = regional(self.job, region)
        self.committees[within.id] = region.committee
        self.books[within.id] = JobRecording(
            region.committee, within.rounds, self.scenario.staleness_max, blobs=self.evidence.blobs, region=region.name
        )
        self.evidence.regions[region.name] = self.books[within.id]

    # --- start and crash -------------------------------------------------------------------------
    def crash(self, site: JobSite) -> None:
        """SIGKILL: what is not on disk is gone; blobs on disk stay."""
        if not site.is_up:
            return
        self.recorder.log(site, "crash")
        site.is_up, site.site_jobs, site.kill_after = False, None, None
        site.queue.clear()
        site.is_writing = False
        site.labels.clear()
        site.forgotten.clear()
        site.arriving.clear()
        site.asked.clear()
        site.callers.clear()
        self.views_change()

    def start(self, site: JobSite) -> None:
        """Start a new process of the site from what is on its disk."""
        if site.is_up or site.is_gone:
            return
        site.boot_epoch += 1
        site.is_up = True
        site.timer_at = NEVER
        self.recorder.log(site, "start")
        # Fresh children and memory; the view starts empty and fills as members are heard.
        site.view = set()
        # Connections die with a process: replies to calls of the last one are dropped.
        numbers = count(site.boot_epoch << 32)
        site.calls = numbers
        job = replace(self.job, is_cancelled=site.knows_of_cancellation)
        if self.is_cancelled and not site.knows_of_cancellation:
            self.tell_of_cancellation(site)
        stored = {name: self._restored(site, name) for name in self.books}
        site.site_jobs = SiteJobs(
            site.id,
            site.boot_epoch,
            lambda: next(numbers),
            SimulatedContext(self, site),
            self.rng,
            stored,
            site.barred_because,
            tombstones=self._parts.tombstones(site),
            jobs_kept=self.scenario.jobs_kept,
            protections=PrivacyProtections(),
        )
        site.site_jobs.open(job, self.network.now, is_new=not self.network.now)
        self._open_again(site)
        self.views_change()
        self._arm(site)

    def _open_again(self, site: JobSite) -> None:
        """Open the second submission of the job, now or when it reaches the site."""
        boot, site_jobs = site.boot_epoch, site.site_jobs

        def submitted() -> None:
            if self.lives(site, boot) and site_jobs is not None:
                site_jobs.open(self.jobs[-1], self.network.now)
                self._arm(site)

        if self.scenario.again:
            self.network.call_at(max(self.network.now, AGAIN_AFTER_S), submitted)

    def _restored(self, site: JobSite, job: JobId) -> Restored:
        """Read a job back, as ``daemon.core.startup_state_loading`` does."""
        value = next((row["value"] for row in site.rows("jobs", job)), None)
        register = next(iter(site.rows("register", job)), None)
        open_ = [row for row in site.rows("updates", job) if row["state"] == "open"]
        update = None
        if open_:
            row = open_[-1]
            digest = row["digest"]
            parts = parts_named(self.evidence.blobs[digest]) if digest in site.blobs else ()
            metrics = tuple((name, number) for name, number in json.loads(row["metrics"]))
            update = Update(row["round"], row["base"], digest, row["samples"], metrics, parts)
            if row := site.disk.get("meta", {}).get((WORK_KEY + job,), {}):
                trained_on = unpack(UpdateWork, row["value"])
                update = replace(update, spans=trained_on.spans, work=trained_on.work)
        last = None if value is None else unpack(JobValue, value)
        named = {row["round"]: row["contributions"] for row in site.rows("rounds", job)}
        counted = read_back(
            {number: blob for number, blob in named.items() if blob in site.blobs},
            last,
            lambda blob: unpack(Contributions, self.evidence.blobs[blob]),
        )
        row = site.disk.get("meta", {}).get((SUM_KEY + job,), {})
        sums = unpack(StoredSums, row["value"]) if row else None
        row = site.disk.get("meta", {}).get((RECOVERY_KEY + job,), {})
        recovery = unpack(RecoveryState, row["value"]) if row else None
        return Restored(last, register, update, counted, sums=sums, recovery=recovery)

    def views_change(self) -> None:
        """Let every site's view of members follow the truth, each after its own delay."""
        for site in self.sites:
            if site.is_up:
                later = self.network.now + self.rng.uniform(0.1, 2.0)
                self.network.call_at(later, self._see_truth, site, site.boot_epoch)

    def _see_truth(self, site: JobSite, boot: int) -> None:
        seen = {
            other.index
            for other in self.sites
            if other.is_up
            and other is not site
            and self._is_heard_of(site.index, other.index)
            and not self.network.paused_until(other.index)
        }
        self.see(site, boot, seen)

    def _is_heard_of(self, one: int, other: int) -> bool:
        """Whether the two sites are connected, directly or through the hub, which vouches for both."""
        connected = self.network.is_connected
        if connected(one, other):
            return True
        if self.hub is None:
            return False
        is_hub_up = self.sites[self.hub].is_up and not self.network.paused_until(self.hub)
        return is_hub_up and connected(one, self.hub) and connected(self.hub, other)

    def cut_spokes(self) -> None:
        """Disconnect all sites except from the hub, if there is one."""
        if self.hub is not None:
            spokes = [site.index for site in self.sites if site.index != self.hub]
            self.network.cut(spokes, spokes)

    def see(self, site: JobSite, boot: int, seen: set[int]) -> None:
        """Set the sites that ``site`` believes to be alive."""
        if self.lives(site, boot) and seen != site.view:
            site.view = seen
            self.later(site, self.network.now, job_events.ViewChanged())

    def tell_of_cancellation(self, site: JobSite) -> None:
        """Deliver the cancelled document some time later, if the site is up then."""
        boot = site.boot_epoch

        def tell() -> None:
            if self.lives(site, boot):
                site.knows_of_cancellation = True
                self.later(site, self.network.now, job_events.Cancelled())

        self.network.call_at(self.network.now + self.rng.uniform(0.0, 5.0), tell)

    def _choose_hub(self, committee: tuple[SiteId, ...]) -> int | None:
        where = self.scenario.hub
        if where == "none":
            return None
        hub = next(s for s in self.sites if (s.id in committee) == (where == "committee"))
        hub.is_idle = False
        return hub.index

    def _least(self, regions: list[Region], idle: list[bool]) -> int:
        """The number of updates that every round can have, even if one is spoilt."""
        spoilt = 1 if self.scenario.poison and regions else 0
        return min(self.scenario.sites_min, max(1, self._parties(regions, idle) - spoilt))

    def _parties(self, regions: list[Region], idle: list[bool]) -> int:
        """The number of participants: regions, and sites that take part by themselves."""
        names = {region.name for region in regions}
        working = [n for n, is_idle in enumerate(idle) if not is_idle]
        alone = [n for n in working if self.region(n) not in names]
        return len({self.region(n) for n in working} & names) + len(alone)

    def region(self, number: int) -> str:
        """The region of the site with that number."""
        return f"region-{number % self._regions}"

    # --- driving the machines --------------------------------------------------------------------
    def lives(self, site: JobSite, boot: int) -> bool:
        """Whether the process of that boot still runs."""
        return site.is_up and site.boot_epoch == boot

    def later(self, site: JobSite, at: float, event: JobEvent) -> None:
        """Feed ``event`` at ``at``, unless the site has died by then; a paused site sees it later."""
        self.network.call_at(at, self.when_running, site, site.boot_epoch, self.feed, site, event)

    def when_running(self, site: JobSite, boot: int, action: Callable[..., None], *arguments: object) -> None:
        """Run ``action(*arguments)`` now, or when a pause of the site ends; never if that process has died."""
        if not self.lives(site, boot):
            return
        if until := self.network.paused_until(site.index):
            self.network.call_at(until, self.when_running, site, boot, action, *arguments)
        else:
            action(*arguments)

    def feed(self, site: JobSite, event: JobEvent, job: JobId = JOB) -> None:
        """Give the machines one event and carry out their effects.

        ``job``: whose it is, where the event does not say so.
        """
        site_jobs, now = site.site_jobs, self.network.now
        if site_jobs is None:
            return
        effects = dispatch(site_jobs, event, job, now)
        if isinstance(event, Woke) and site_jobs.wake_at() <= now:
            self.evidence.loops.append(f"site {site.index} wants to be woken again at once")
            raise TightLoop
        at, number = site.at_once
        # An answer and its row for each of the calls that waited while the site was stopped.
        owed = 2 if isinstance(event, job_events.Called) else 0
        grown = max(0, len(effects) - owed)
        site.at_once = (now, grown + (number if at == now else 0))
        # The end of a round or a job frees every part of each update, and every range of each result that is kept.
        freed = 2 * (self.job.ranges - 1) * (len(self.sites) + RESULTS_KEPT * self.job.has_small_results)
        if site.at_once[1] > EFFECTS_AT_ONCE_MAX + 8 * len(self.sites) + freed:
            self.evidence.loops.append(f"site {site.index} has no end of effects at one instant")
            raise TightLoop
        self._take(site, effects)
        self._arm(site)

    def _arm(self, site: JobSite) -> None:
        if site.site_jobs is None:
            return
        at = site.site_jobs.wake_at()
        if at == NEVER or at >= site.timer_at:
            return
        site.timer += 1
        site.timer_at = at
        number, boot = site.timer, site.boot_epoch

        def wake() -> None:
            if site.boot_epoch != boot or site.timer != number or site.site_jobs is None:
                return
            if until := self.network.paused_until(site.index):
                self.network.call_at(until, wake)
                return
            site.timer_at = NEVER
            if site.site_jobs.wake_at() <= self.network.now:
                self.feed(site, Woke())
            else:
                self._arm(site)

        self.network.call_at(at, wake)

    def _take(self, site: JobSite, effects: list[JobEffect]) -> None:
        """The Ready rule of ``daemon.core.state_machine_driver``: what follows a write waits for it, lists in order."""
        if not effects:
            return
        self.recorder.see(site, effects)
        needs_disk = any(isinstance(e, (job_events.Persist, job_events.StoreBytes)) for e in effects)
        if needs_disk or site.queue or site.is_writing:
            site.queue.append(effects)
            if not site.is_writing:
                self._write(site)
            return
        self._perform_all(site, effects)

    def _write(self, site: JobSite) -> None:
        site.is_writing = True
        lists = list(site.queue)
        site.queue.clear()
        boot = site.boot_epoch
        commit_s = self.rng.expovariate(1 / self.scenario.commit_mean_s)
        if self.rng.random() < 0.01:  # noqa: PLR2004 - flash that cleans up
            commit_s += 0.5
        at = self.network.now + commit_s
        self.network.call_at(at, self.when_running, site, boot, self._finish_write, site, boot, lists)

    def _finish_write(self, site: JobSite, boot: int, lists: list[list[JobEffect]]) -> None:
        everything = [effect for effects in lists for effect in effects]
        self._make_durable(site, everything)
        for effects in lists:
            if not self._perform_all(site, effects):
                return
        for effect in everything:
            if isinstance(effect, job_events.Persist) and effect.token is not None:
                self.feed(site, job_events.Persisted(effect.token))
        if self.lives(site, boot):
            site.is_writing = False
            if site.queue:
                self._write(site)

    def _make_durable(self, site: JobSite, effects: list[JobEffect]) -> None:
        for effect in effects:
            if isinstance(effect, job_events.StoreBytes):
                self._effects.hold(site, effect.digest, effect.data)
            elif isinstance(effect, job_events.Persist):
                for write in effect.writes:
                    if isinstance(write, Put):
                        self._persist(site, write)
                    else:
                        site.bury(write)

    def _persist(self, site: JobSite, write: Put) -> None:
        row: Row = dict(write.row)
        key = tuple(row[name] for name in KEYS[write.table])
        site.disk.setdefault(write.table, {})[key] = row
        if write.table == TABLE:
            self.evidence.buried += 1
        elif write.table == "register" and row["value"] is not None:
            ballot = (row["job"], row["accepted_number"], row["accepted_proposer"])
            self._accepted[ballot].add(site.id)
            value = value_of(row["value"])
            # While a change is under way the members so far decide what can still be seen by all.
            members = self._members(value)
            voters = self._accepted[ballot] & set(members)
            if len(voters) > len(members) // 2 and ballot not in self._chosen:
                self._chosen.add(ballot)
                taken = {voter: self.recorder.taken_at[ballot, voter] for voter in sorted(voters)}
                self._choose(taken, ballot, value)

    def _members(self, value: JobValue) -> tuple[SiteId, ...]:
        pinned = self.committees[JobId(value.job)]
        return pinned if value.roster is None else value.roster.members

    def _choose(self, taken: Mapping[SiteId, float], ballot: Choice, value: JobValue) -> None:
        book = self.books[ballot[0]]
        names = named_by(value)
        new = names.difference(*(named_by(choice.value) for choice in book.chosen))
        members = self._members(value)
        sites = [self.sites[self.index[member]] for member in members]
        # A region need not keep anything at a site that knows the whole job has ended.
        holders = sum(new <= site.blobs or (ballot[0] != JOB and site.is_over()) for site in sites)
        book.chosen.append(Chosen(taken, ballot[1:], value, holders, len(members)))
        if ballot[0] != JOB:
            return
        if value.roster is not None and value.roster.generation > self.roster.generation:
            self.roster = value.roster
            if not value.roster.is_joint:
                full = sum(names <= self.sites[self.index[s]].blobs for s in members)
                handed_over = (value.roster.generation, full, len(members))
                self.evidence.handed_over.append(handed_over)

    def _perform_all(self, site: JobSite, effects: list[JobEffect]) -> bool:
        boot = site.boot_epoch
        for effect in effects:
            if not self.lives(site, boot):
                return False
            if site.kill_after is not None:
                site.kill_after -= 1
                if site.kill_after <= 0:
                    self.crash(site)
                    later = self.network.now + self.rng.expovariate(1 / 6.0)
                    self.network.call_at(later, lambda: self.start(site))
                    return False
            self._perform(site, effect)
        return self.lives(site, boot)

    def _perform(self, site: JobSite, effect: JobEffect) -> None:  # noqa: C901, PLR0912 - one case an effect
        if self.scenario.secure_sum:
            self._sums.watch(site, effect)
        match effect:
            case job_events.Ask():
                self._ask(site, effect)
            case job_events.SendReply(call, reply):
                caller = site.callers.pop(call, None)
                if caller is not None:
                    self.network.post(site.index, caller[0], _Response(caller[1], reply))
            case job_events.Persist() | job_events.Progressed() | job_events.VersionsChanged() | job_events.Recovered():
                pass
            case job_events.FetchBlob(digest, sources):
                self._effects.fetch(site, digest, sources)
            case job_events.ReadBlob(digest):
                self._effects.read(site, digest)
            case job_events.StoreBytes(digest, _):
                self.feed(site, job_events.BlobStored(digest))
            case job_events.Label(digest, residency):
                site.labels.give(digest, residency, effect.readers)
            case job_events.ForgetBlob(digest):
                self._remove(site, digest)
            case job_events.Train():
                book, seat = self.books[effect.job.id], (site.id, effect.round)
                book.trained.add(seat)
                self._effects.train(site, effect)
            case (
                job_events.Initialise()
                | job_events.Aggregate()
                | job_events.AggregateRange()
                | job_events.Join()
                | job_events.ApplyResult()
                | job_events.Export()
            ):
                self._effects.work(site, effect)
            case job_events.Evaluate() | job_events.Check():
                self._effects.evaluate(site, effect)
            case job_events.ReadShardSizes() | job_events.PrefetchShards():
                self._effects.use_shards(site, effect)
            case job_events.CountRows(_, cycle):
                self.later(site, self.network.now + 0.1, self._effects.new_rows(site, cycle))
            case job_events.Finished(job):
                site.over.add(job.id)
            case job_events.Tell():
                raise AssertionError("``SiteJobs`` passes these to the other machine")
            case job_events.ReleaseTrainer(job):
                self._effects.early_attempts.drop(site, job.id)
            case job_events.Doubt() | job_events.CarryRemainder():
                pass
            case _:
                self._sums.perform(site, effect)

    def _remove(self, site: JobSite, digest: Digest) -> None:
        """Remove a blob, unless the same bytes were made anew since the machine let it go."""
        if digest in site.forgotten:
            site.forgotten.discard(digest)
            site.blobs.discard(digest)
            site.labels.pop(digest, None)

    # --- calls -----------------------------------------------------------------------------------
    def _ask(self, site: JobSite, effect: job_events.Ask) -> None:
        self.asks += 1
        if isinstance(effect.message, Notice) and effect.message.epoch and not effect.message.has_ended:
            book = self.books[JobId(effect.message.job)]
            book.invitations.add((effect.message.epoch, site.id))
            book.asked.add((effect.site, effect.message.round + 1))
        if isinstance(effect.message, Accept):
            value = value_of(effect.message.value)
            self.books[JobId(value.job)].proposed.append(value)
        target = self.index[effect.site]
        site.asked[effect.call] = target

        def gave_up() -> None:
            if site.asked.pop(effect.call, None) is not None:  # a crash clears ``asked``
                self.later(site, self.network.now, job_events.Replied(effect.call, None))

        self.network.call_at(self.network.now + effect.timeout_s, gave_up)
        is_reachable = self.sites[target].is_up and self.network.is_connected(site.index, target)
        if (not is_reachable and self.rng.random() < 0.7) or (  # noqa: PLR2004 - most connections are refused at once
            self.rng.random() < self.faults.loss
        ):
            self.network.call_at(self.network.now + self.rng.uniform(0.001, 0.5), gave_up)
        self.network.post(site.index, target, _Request(effect.call, effect.message))

    def _deliver(self, source: int, target: int, payload: object) -> None:
        site = self.sites[target]
        if not site.is_up:
            return
        if isinstance(payload, _Response):
            if site.asked.pop(payload.call, None) is not None:
                self.feed(site, job_events.Replied(payload.call, payload.reply))
        elif isinstance(payload, _Request):
            call = next(site.calls)
            site.callers[call] = (source, payload.call)
            event = job_events.Called(call, self.sites[source].id, payload.message)
            self.feed(site, event)


def _draw_idle_sites(rng: Random, scenario: JobScenario) -> list[bool]:
    """Return for each site whether it is idle; enough sites work for the job to survive the scenario's losses."""
    idle = [rng.random() < scenario.idle_sites for _ in range(scenario.sites)]
    enough = scenario.sites_min + scenario.gone + scenario.turnover + 1
    if scenario.recover:
        enough += scenario.committee
    working = idle.count(False)
    for index in rng.sample(range(scenario.sites), scenario.sites):
        if working < enough and idle[index]:
            idle[index] = False
            working += 1
    return idle


def _simulated_job(
    scenario: JobScenario, committee: tuple[SiteId, ...], regions: list[Region], *, sites_min: int
) -> Job:
    job = Job(
        id=JOB,
        recipe="simulated",
        dataset="simulated",
        committee=committee,
        rounds=scenario.rounds,
        epochs=1,
        batch=1,
        learning_rate=0.1,
        seed=1,
        sites_min=sites_min,
        round_timeout_s=120.0,
        publish=scenario.publish,
        residency=(),
        staleness_max=scenario.staleness_max,
        outer=scenario.outer,
        regions=tuple(regions),
        local_rounds_max=scenario.local_rounds_max,
        ranges=scenario.ranges,
        update_bits=scenario.update_bits,
        result_bits=scenario.result_bits,
        overlap=scenario.overlap,
        correction=scenario.correction,
        best="score",
        sites_per_round=scenario.sites_per_round,
        patience=scenario.patience,
        repeat=scenario.repeat,
        publish_if_worse=not scenario.is_gated,
        evaluate_only=scenario.evaluate_only,
        start=named(START) if scenario.evaluate_only else b"",
    )
    if scenario.has_code:
        job = replace(job, recipe=RECIPE, code=named(CODE), base=named(BASE))
    if data := scenario.shared:
        job = replace(job, dataset="shared:simulated", shared_data=named(b"index"), batch=data.batch)
        job = replace(job, passes=data.passes, round_steps=data.round_steps, round_seconds=data.round_seconds)
    if scenario.secure_sum:
        job = replace(job, privacy=Privacy(secure_sum=True), region_sites_min=3)
    return job
