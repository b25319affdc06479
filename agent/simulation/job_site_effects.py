"""Blobs and work of simulated sites: fetches that fail, attempts that fail, means that are hashes."""

from ast import literal_eval
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from hashlib import sha512
from itertools import count

from agent.foundation.ids import Digest, SiteId
from agent.logic.election.committee_selection import CommitteeCandidate
from agent.logic.federation.state import events as job_events
from agent.logic.federation.state.events import JobEvent, Metrics, Work
from agent.logic.federation.state.job_register_transitions import ServedVersion
from agent.logic.training.update_ranges import parts_of
from agent.simulation.job_checks import Transfer, carried_of, mean_of, metrics_of, named
from agent.simulation.job_early_attempts import EarlyAttempts
from agent.simulation.job_shared_data import SimulatedShards
from agent.simulation.job_site import FleetAccess, JobSite
from agent.wire.catalog_documents import Job
from agent.wire.mesh_calls import Summand, UpdateParts
from agent.wire.messagepack_codec import pack, unpack

PART = b"part\0"
ONNX = b"onnx\0"
RANGE = b"range\0"
GROUP = RANGE + b"(0, 1) "
RESULT = b"result\0"
"""Start of a range of a small result."""


def carries(job: Job) -> bool:
    """Whether a round hands state to the next one besides parameters."""
    return job.outer != "none" or job.correction != "none"


def parts_named(data: bytes) -> tuple[Digest, ...]:
    """The parts that the blob of a cut update names; none if the update is whole."""
    return () if data.startswith(b"update\0") else unpack(UpdateParts, data).parts


class SimulatedContext:
    """``JobContext`` of one site."""

    def __init__(self, world: FleetAccess, site: JobSite) -> None:
        self._world, self._site = world, site
        self._view: set[int] | None = None
        self._alive: dict[SiteId, float] = {}
        self.no_room: dict[Digest, str] = {}

    def alive(self) -> Mapping[SiteId, float]:
        """The sites that this one sees, itself included."""
        if self._view is not self._site.view:  # a view is replaced, never changed
            self._view, sites = self._site.view, self._world.sites
            seen = self._view | {self._site.index}
            self._alive = {sites[index].id: 1.0 for index in self._world.by_id if index in seen}
        return self._alive

    def is_callable(self, site: SiteId) -> bool:
        """Whether the two sites are connected; every site knows at once."""
        return self._world.network.is_connected(self._site.index, self._world.index[site])

    def link_s(self, site: SiteId) -> float:  # noqa: ARG002 - the protocol's shape
        """This world has no membership that could measure links."""
        return 0.0

    def is_anyone_away(self) -> bool:
        """Whether a site that is not revoked is not seen."""
        return any(site.id not in self._world.revoked and site.id not in self.alive() for site in self._world.sites)

    def is_held(self, digest: Digest) -> bool:
        """Whether the blob is on the disk."""
        return digest in self._site.blobs and digest not in self._site.forgotten

    def is_arriving(self, digest: Digest) -> bool:
        """Whether the blob is on its way over a link with a rate."""
        return digest in self._site.arriving

    def refusal(self, job: Job) -> str:
        """Idle sites refuse; other sites refuse until they may run the job's code."""
        if self._site.is_idle:
            return "no data set here"
        is_ready = self.may_run(job) and self.has_base(job)
        return "" if is_ready else "the code is not approved, or the model not here"

    def can_aggregate(self) -> bool:
        """True unless the site is idle."""
        return not self._site.is_idle

    def why_not_aggregate(self) -> str:
        """No reason is given."""
        return ""

    def may_run(self, job: Job) -> bool:
        """Whether the code is here and approved."""
        return not job.code or (self._site.has_approved and job.code in self._site.blobs)

    def has_base(self, job: Job) -> bool:
        """Whether the fixed part of the job's model and its first parameters are here, if it has them."""
        return self._site.blobs.issuperset(self.needed(job))

    def needed(self, job: Job) -> tuple[Digest, ...]:
        """The fixed part of the job's model, and its first parameters."""
        return tuple(Digest(digest) for digest in (job.base, job.start) if digest)

    def awaits_code(self, job: Job) -> bool:
        """Whether the code is approved, but not here."""
        return self._site.has_approved and not self.may_run(job)

    def awaits_approval(self, job: Job) -> bool:
        """Whether the operator has not approved the code yet."""
        return bool(job.code) and not self._site.has_approved

    def unix_s(self, now: float) -> float:
        """Virtual time."""
        return now + self._site.wall_offset_s

    def is_outside(self, job: Job, site: SiteId) -> bool:  # noqa: ARG002 - the protocol's shape
        """Never: the simulation has no residency labels."""
        return False

    def is_too_large(self, job: Job, site: SiteId) -> bool:  # noqa: ARG002 - the protocol's shape
        """Never: all simulated sites run this release."""
        return False

    def is_older(self, site: SiteId) -> bool:  # noqa: ARG002 - the protocol's shape
        """Never: all simulated sites run this release."""
        return False

    def may_hold(self, job: Job, site: SiteId) -> bool:  # noqa: ARG002 - the protocol's shape
        """Always true: the simulation has no residency labels."""
        return True

    def region(self, site: SiteId) -> str:
        """The region that follows from the site's number."""
        return self._world.region(self._world.index[site])

    def name(self, site: SiteId) -> str:
        """The site's number."""
        return str(self._world.index[site])

    def is_gone(self, site: SiteId) -> bool:
        """Whether the site was revoked."""
        return site in self._world.revoked

    def seats(self) -> list[CommitteeCandidate]:
        """All sites that have ever started, and are not revoked."""
        return [
            CommitteeCandidate(site.id, self.region(site.id), "core", site.is_hidden, site.is_metered)
            for site in self._world.sites
            if site.boot_epoch and not self.is_gone(site.id)
        ]

    def is_metered(self, site: SiteId) -> bool:
        """See ``JobContext``."""
        return self._world.sites[self._world.index[site]].is_metered

    def find_served(self, job: Job) -> ServedVersion | None:  # noqa: ARG002 - the protocol's shape
        """The simulated job is the only one."""
        return None

    def serves_named_rows(self, job: Job) -> bool:  # noqa: ARG002 - the protocol's shape
        """Simulated models have no columns."""
        return False

    def metrics_of_start(self, job: Job) -> Metrics:  # noqa: ARG002 - the protocol's shape
        """The simulated job is the only one."""
        return ()

    def may_have_forgotten(self, job: Job) -> bool:  # noqa: ARG002 - the protocol's shape
        """Whether the site was restored."""
        return bool(self._site.barred_because)

    def substitute(self, job: Job, members: tuple[SiteId, ...], gone: SiteId) -> SiteId | None:  # noqa: ARG002 - the protocol's shape
        """Return any living site."""
        return next((site for site in self.alive() if site not in members), None)

    def sign(self, body: bytes) -> bytes:
        """A hash that stands for a signature."""
        return sha512(self._site.id + body).digest()

    def is_signed_by(self, site: SiteId, body: bytes, signature: bytes) -> bool:
        """Whether it is that hash; a revoked site's certificate proves nothing any more."""
        return not self.is_gone(site) and signature == sha512(site + body).digest()


class SimulatedEffects:
    """Carries out effects that need the blob store or child processes."""

    blob_bytes = 1_000_000
    """Size of each blob, if links have a rate."""

    def __init__(self, fleet: FleetAccess) -> None:
        """``fleet`` gives the time, the random numbers and the other sites."""
        self._fleet = fleet
        self._nonces = count(1)
        self._poisoned: dict[int, Digest] = {}
        self._update_of: dict[Digest, Digest] = {}
        """The update of each part."""
        self._link_free_at: dict[int, float] = {}
        self._shards = SimulatedShards(fleet, fleet.scenario.shared) if fleet.scenario.shared else None
        self.early_attempts = EarlyAttempts(fleet)

    def hold(self, site: JobSite, digest: Digest, data: bytes) -> None:
        """The blob is on the disk of ``site``."""
        self._fleet.evidence.blobs[digest] = data
        site.blobs.add(digest)
        site.forgotten.discard(digest)

    def fetch(self, site: JobSite, digest: Digest, sources: Sequence[SiteId]) -> None:
        """Fetch the blob from any source that is connected, has it, and may share it."""
        if digest in site.arriving:
            return  # joins the running fetch
        takes_s = self._takes_s(site, digest)
        boot = site.boot_epoch
        fails = self.fails(self._fleet.scenario.fetch_failure)

        def find_source() -> JobSite | None:
            offering = (
                other
                for other in (self._fleet.sites[self._fleet.index[source]] for source in sources)
                if other.is_up
                and digest in other.blobs
                and other.labels.allows(digest, site.id)
                and self._fleet.network.is_connected(site.index, other.index)
                and not self._fleet.network.paused_until(other.index)
            )
            return next(offering, None)

        def end() -> None:
            if not self._fleet.lives(site, boot):
                return
            site.arriving.discard(digest)
            if digest not in site.blobs and not fails and (source := find_source()):
                site.blobs.add(digest)
                transfer = Transfer(self._fleet.network.now, source.index, site.index, digest)
                self._fleet.evidence.transfers.append(transfer)
            if digest in site.blobs:
                self._fleet.later(site, self._fleet.network.now, job_events.BlobStored(digest))
            else:
                missing = job_events.BlobFailed(digest, "no source")
                self._fleet.later(site, self._fleet.network.now, missing)

        if self._fleet.scenario.link_bytes_per_s and find_source():
            site.arriving.add(digest)
        self._fleet.network.call_at(self._fleet.network.now + takes_s, end)

    def size(self, digest: Digest) -> float:  # noqa: ARG002 - a measurement looks at it
        """Bytes of a blob, if links have a rate."""
        return self.blob_bytes

    def _takes_s(self, site: JobSite, digest: Digest) -> float:
        """Duration of a fetch; on a link with a rate, blobs come one after the other."""
        rate = self._fleet.scenario.link_bytes_per_s
        if not rate:
            return self._fleet.rng.expovariate(1 / 0.1)
        now = self._fleet.network.now
        begins_at = max(now, self._link_free_at.get(site.index, 0.0))
        self._link_free_at[site.index] = begins_at + self.size(digest) / rate
        return self._link_free_at[site.index] - now + 2 * self._fleet.faults.delay_mean_s

    def read(self, site: JobSite, digest: Digest) -> None:
        """Read a small blob, if it is here."""
        event: JobEvent = job_events.BlobFailed(digest, "not held")
        if digest in site.blobs:
            event = job_events.BlobLoaded(digest, self._fleet.evidence.blobs[digest])
        self._fleet.later(site, self._fleet.network.now + 0.001, event)

    def use_shards(self, site: JobSite, effect: job_events.ReadShardSizes | job_events.PrefetchShards) -> None:
        """Read the index of the job's shared dataset, or fetch some of its shards."""
        assert self._shards is not None, "only a job with a shared dataset asks for that"
        if isinstance(effect, job_events.PrefetchShards):
            self._shards.prefetch(site, effect)
        else:
            self._shards.read_sizes(site, fails=self.fails(self._fleet.scenario.fetch_failure))

    def train(self, site: JobSite, effect: job_events.Train) -> None:
        """Train for a random time; the attempt may fail, or make an update that spoils every mean."""
        attempt = self._shards and self._shards.train(site, effect)
        takes_s = attempt.takes_s if attempt else self._training_s()
        takes_s -= self.early_attempts.take_over(site, effect, takes_s)
        boot = site.boot_epoch
        has_failed = self.fails(self._fleet.scenario.attempt_failure)
        has_failed = self._is_wrong_start(site, effect) or has_failed

        def end() -> None:
            if has_failed or self._has_faulty_code(site):
                cause = self._fleet.scenario.fault if self._has_faulty_code(site) else ""
                ended = job_events.AttemptEnded(effect.round, "it failed", "it failed", cause=cause)
                self._fleet.feed(site, ended, effect.job.id)
                return
            data = b"update\0%d %d " % (site.index, effect.round)
            # The same training from the same parameters gives the same bytes.
            is_same = self._fleet.scenario.again
            data += effect.base if is_same else b"%d" % next(self._nonces)
            is_secure = effect.job.privacy.secure_sum
            parts = () if is_secure else self._cut(site, data, effect.job)
            if not self._fleet.lives(site, boot):
                return
            data = pack(UpdateParts(parts)) if parts else data
            digest, samples = named(data), self._fleet.rng.randint(1, 1000)
            if is_same:
                samples = 1 + site.index
            if attempt:
                samples, evidence = len(attempt.used), self._fleet.evidence
                evidence.used[digest], evidence.tokens[digest] = attempt.used, attempt.work.amount
            if not effect.evaluates:
                self._fleet.evidence.unevaluated.add(digest)
            self._update_of.update(dict.fromkeys(parts, digest))
            origin = (site.id, effect.round, effect.base, samples)
            self._fleet.books[effect.job.id].updates[digest] = origin
            if self.fails(self._fleet.scenario.poison):
                self._poisoned.setdefault(effect.round, digest)  # one a round: enough are left
            if is_secure:
                self._keep(site, effect.job, effect.round, data)
            else:
                self.hold(site, digest, data)
                self._fleet.feed(site, job_events.BlobStored(digest))
            if self._fleet.lives(site, boot):
                self.early_attempts.begin(site, effect)
                metrics = metrics_of(site.id, effect.base) if effect.evaluates else ()
                trained = job_events.Trained(
                    effect.round, effect.base, digest, samples, metrics, parts, key=data if is_secure else b""
                )
                trained = replace(trained, spans=attempt.spans, work=attempt.work) if attempt else trained
                self._fleet.feed(site, trained, effect.job.id)

        self.after(takes_s, site, end)

    def _training_s(self) -> float:
        takes_s = self._fleet.rng.expovariate(1 / self._fleet.scenario.train_mean_s)
        return takes_s * 10 if self._fleet.rng.random() < 0.03 else takes_s  # noqa: PLR2004 - now and then a straggler

    def new_rows(self, _site: JobSite, cycle: int) -> job_events.RowsCounted:
        """Count the rows of a standing job: a site has a new one half of the time."""
        return job_events.RowsCounted(cycle, self._fleet.rng.randrange(2))

    def _keep(self, site: JobSite, job: Job, round_: int, key: bytes) -> None:
        """Keep a vector for a secure sum."""
        if any(name == job.id and number < round_ for name, number, _ in site.secrets):
            self._fleet.evidence.leftovers.append(f"site {site.index} keeps an old round's secret")
        site.secrets.add((job.id, round_, key))

    def is_poisoned(self, update: Digest) -> bool:
        """Whether the update spoils every mean."""
        return update in self._poisoned.values()

    def after(self, takes_s: float, site: JobSite, action: Callable[[], None]) -> None:
        """Run ``action`` after that time, or after a pause of the site; not if its process has died."""
        fleet = self._fleet
        at = fleet.network.now + takes_s
        fleet.network.call_at(at, fleet.when_running, site, site.boot_epoch, action)

    def fails(self, probability: float) -> bool:
        """Draw whether something fails; while there are faults, it does so with this probability."""
        return self._fleet.rng.random() < probability and not self._fleet.is_calm

    def _has_faulty_code(self, site: JobSite) -> bool:
        return site.index < self._fleet.scenario.faulty_code

    def _is_wrong_start(self, site: JobSite, effect: job_events.Train) -> bool:
        """Whether an attempt starts from blobs that are not here or belong to different rounds; note it."""
        evidence = self._fleet.evidence
        self._check_code(site, effect.job)
        left = {
            choice.value.carried
            for choice in self._fleet.books[effect.job.id].chosen
            if choice.value.parameters == effect.base
        }
        if effect.job.correction != "none" and effect.carried not in left:
            evidence.unheld.append(f"site {site.index} corrects its steps by another round's")
        is_here = {effect.base, effect.carried or effect.base} <= site.blobs
        if not is_here:
            evidence.unheld.append(f"site {site.index} trains on parameters it does not hold")
        return not is_here

    def _check_code(self, site: JobSite, job: Job) -> None:
        """Note it if the job's code runs where it is missing or not approved."""
        context = SimulatedContext(self._fleet, site)
        if not context.may_run(job):
            self._fleet.evidence.unheld.append(f"site {site.index} runs code that it may not run")
        if not context.has_base(job):
            self._fleet.evidence.unheld.append(f"site {site.index} trains without the base")

    def _cut(self, site: JobSite, update: bytes, job: Job) -> tuple[Digest, ...]:
        """Store the parts of an update, if the job cuts updates."""
        count = parts_of(job)
        pieces = [PART + b"%d " % n + named(update) for n in range(count)] if count > 1 else []
        for piece in pieces:
            self.hold(site, named(piece), piece)
            self._fleet.feed(site, job_events.BlobStored(named(piece)))
        return tuple(named(piece) for piece in pieces)

    def evaluate(self, site: JobSite, effect: job_events.Evaluate | job_events.Check) -> None:
        """Evaluate parameters, or their export, on the site's hold-out."""
        self.early_attempts.drop(site, effect.job.id)
        boot = site.boot_epoch

        def end() -> None:
            if not self._fleet.lives(site, boot):
                return
            if isinstance(effect, job_events.Check):
                is_export = self._fleet.evidence.blobs[effect.model] == ONNX + effect.parameters
                checked = job_events.Checked(effect.model, "agrees" if is_export else "differs")
                self._fleet.feed(site, checked, effect.job.id)
            else:
                metrics = metrics_of(site.id, effect.parameters)
                key = b"metrics\0%d" % next(self._nonces) if effect.job.privacy.secure_sum else b""
                if key:
                    self._keep(site, effect.job, effect.round, key)
                evaluated = job_events.Evaluated(effect.parameters, metrics, key=key)
                self._fleet.feed(site, evaluated, effect.job.id)

        takes_s = self._fleet.rng.uniform(*self._fleet.scenario.work_s)
        self._fleet.network.call_at(self._fleet.network.now + takes_s, end)

    def work(self, site: JobSite, effect: Work) -> None:
        """Do a piece of work; the result names exactly what went into it."""
        data, culprits = self._result(effect)
        if isinstance(effect, (job_events.Initialise, job_events.Export)):
            self._check_code(site, effect.job)
            self.early_attempts.drop(site, effect.job.id)
        if isinstance(effect, job_events.ApplyResult) and site.index in self._fleet.scenario.miscalculating:
            data += b" of site %d" % site.index
        unheld = [digest for digest in _inputs(effect) if digest not in site.blobs]
        if unheld:
            kind = type(effect).__name__
            self._fleet.evidence.unheld.append(f"site {site.index}: {kind} of what it does not hold")
        digest = named(data)
        fails = self.fails(self._fleet.scenario.work_failure)
        boot = site.boot_epoch

        def end() -> None:
            is_faulty = isinstance(effect, job_events.Initialise) and self._has_faulty_code(site)
            if culprits or fails or unheld or is_faulty:
                cause = self._fleet.scenario.fault if is_faulty else ""
                failed = job_events.WorkFailed(effect.token, "it failed", culprits, cause)
                self._fleet.feed(site, failed, effect.job.id)
                return
            self.hold(site, digest, data)
            self._fleet.feed(site, job_events.BlobStored(digest))
            left = None
            if _makes_parameters(effect) and carries(effect.job):
                left = named(carried_of(data))
                self.hold(site, left, carried_of(data))
                self._fleet.feed(site, job_events.BlobStored(left))
            if self._fleet.lives(site, boot):
                done = job_events.WorkDone(effect.token, digest, len(data), left)
                self._fleet.feed(site, done, effect.job.id)

        self.after(self.work_takes_s(effect), site, end)

    def work_takes_s(self, effect: Work) -> float:  # noqa: ARG002 - a measurement looks at it
        """How long it takes."""
        return self._fleet.rng.uniform(*self._fleet.scenario.work_s)

    def _result(self, effect: Work) -> tuple[bytes, tuple[Digest, ...]]:
        match effect:
            case job_events.Initialise(_, job):
                return b"initial\0%d" % job.seed, ()
            case job_events.Aggregate():
                bad = set(self._poisoned.values())
                culprits = tuple(update.part for update in effect.updates if update.part in bad)
                weighted = [term for update in effect.updates for term in self._terms(update, effect.base)]
                if effect.job.has_small_results:
                    return _range_of(RESULT, (0, 1), effect.base, weighted), culprits
                return mean_of(effect.base, weighted, effect.carried), culprits
            case job_events.AggregateRange():
                bad = set(self._poisoned.values())
                updates = [self._update_of.get(update.part, update.part) for update in effect.updates]
                culprits = tuple(
                    summand.part for summand, update in zip(effect.updates, updates, strict=True) if update in bad
                )
                weighted = [
                    (update, summand.weight, summand.started_from)
                    for summand, update in zip(effect.updates, updates, strict=True)
                ]
                numbers = {self._number(update.part) for update in effect.updates}
                assert numbers == {effect.part[0]}, "every update's part of that number"
                kind = RESULT if effect.job.has_small_results and parts_of(effect.job) > 1 else RANGE
                return _range_of(kind, effect.part, effect.base, weighted), culprits
            case job_events.Join() | job_events.ApplyResult():
                kind = RESULT if effect.job.has_small_results else RANGE
                assert effect.job.has_small_results == isinstance(effect, job_events.ApplyResult)
                blobs = [self._fleet.evidence.blobs[digest] for digest in effect.ranges]
                headed = [blob.removeprefix(kind).decode().split(") ", 1) for blob in blobs]
                count = len(blobs)
                if [part for part, _ in headed] != [f"({n}, {count}" for n in range(count)]:
                    self._fleet.evidence.unheld.append("other ranges were joined than those of a mean")
                if len({counted for _, counted in headed}) != 1:
                    self._fleet.evidence.unheld.append("ranges of several means were joined")
                base, weighted = literal_eval(headed[0][1])
                if base != effect.base:
                    self._fleet.evidence.unheld.append("ranges were applied to other parameters than their round's")
                return mean_of(base, weighted, effect.carried), ()
            case job_events.Export():
                return ONNX + effect.parameters, ()

    def _terms(self, one: Summand, base: Digest) -> list[tuple[Digest, int, Digest | None]]:
        """The updates that a summand stands for: itself, or those of the group whose mean it is."""
        data = self._fleet.evidence.blobs[one.part]
        if not data.startswith(GROUP):
            return [(one.part, one.weight, one.started_from)]
        its_base, terms = literal_eval(data.removeprefix(GROUP).decode())
        if (its_base, sum(term[1] for term in terms), None) != (base, one.weight, one.started_from):
            self._fleet.evidence.unheld.append("a group's mean counts otherwise than its updates")
        return list(terms)

    def _number(self, part: Digest) -> int:
        data = self._fleet.evidence.blobs[part]
        return int(data.removeprefix(PART).split(b" ")[0]) if data.startswith(PART) else 0


def _range_of(
    kind: bytes, part: tuple[int, int], base: Digest, weighted: Sequence[tuple[Digest, int, Digest | None]]
) -> bytes:
    """A range of a mean, whose bytes name exactly what went into it."""
    return kind + f"{part} {(base, sorted(weighted, key=repr))!r}".encode()


def _makes_parameters(effect: Work) -> bool:
    if effect.job.has_small_results:
        return isinstance(effect, job_events.ApplyResult)
    return isinstance(effect, job_events.Aggregate | job_events.Join)


def _inputs(effect: Work) -> list[Digest]:
    match effect:
        case job_events.Initialise():
            return []
        case job_events.Join() | job_events.ApplyResult():
            joined = (effect.base, *effect.ranges, effect.carried)
            return [blob for blob in joined if blob is not None]
        case job_events.AggregateRange():
            counted = [blob for update in effect.updates for blob in (update.part, update.started_from)]
            return [blob for blob in (effect.base, *counted) if blob is not None]
        case job_events.Aggregate():
            counted = [blob for update in effect.updates for blob in (update.part, update.started_from)]
            return [blob for blob in (effect.base, *counted, effect.carried) if blob is not None]
        case job_events.Export():
            return [effect.parameters]
