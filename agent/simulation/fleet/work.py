"""Blobs and the work of trainers at simulated sites; a result is the hash of what went into it."""

from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from typing import Final

from agent.foundation.ids import Digest, JobId, SiteId
from agent.logic.distribution.fetch_schedule import SOURCES_MAX
from agent.logic.federation.state import events as job
from agent.logic.site.site_events_and_effects import BlobFailed, BlobLoaded, BlobStored, FetchBlob, JobEventReceived
from agent.simulation.fleet.calls import Calls, Exchange
from agent.simulation.fleet.host import Host, Process
from agent.simulation.fleet.links import Links

BLOB_BYTES: Final = 1_000_000
"""Size of a model, of parameters and of an update."""
MANIFEST_STAGGER_S, MANIFEST_TIMEOUT_S = 0.5, 15.0
"""As in ``drivers.blobs.fetch``."""
TRAIN_S, WORK_S = 2.0, 0.3
"""Mean time of a site's training in a round, and of any other work."""
METRICS: Final = (("accuracy", 0.5),)


@dataclass(slots=True)
class _Fetch:
    process: Process
    digest: Digest
    sources: list[SiteId] = field(default_factory=list)
    asked: int = 0
    failed: int = 0
    is_found: bool = False
    ends_at: float = 0.0


class Work:
    """Stands in for the blob store and the training processes."""

    def __init__(self, links: Links, calls: Calls) -> None:
        """Start without blobs."""
        self._links, self._calls, self._clock = links, calls, links.clock
        self._fetches: dict[tuple[Process, Digest], _Fetch] = {}
        self._small: dict[Digest, bytes] = {}
        """The content of blobs that machines write and read themselves."""
        self.transfer_s: dict[tuple[SiteId, Digest], float] = {}
        """How long the bytes of each fetch were under way."""
        self.trained: dict[tuple[JobId, int], list[Host]] = {}
        """Who has trained in each round."""

    def make(self, process: Process, inputs: object) -> Digest:
        """Store a new blob."""
        digest = Digest(sha256(repr(inputs).encode()).digest())
        self._stored(process, digest)
        return digest

    def store(self, process: Process, effect: job.StoreBytes) -> None:
        """Store a small blob."""
        self._small[effect.digest] = effect.data
        process.host.blobs.add(effect.digest)

    def read(self, process: Process, digest: Digest) -> None:
        """Read a blob."""
        is_here = digest in process.host.blobs
        data = self._small.get(digest, b"")
        process.feed(BlobLoaded(digest, data) if is_here else BlobFailed(digest, "it is not here"))

    def _stored(self, process: Process, digest: Digest) -> None:
        process.host.blobs.add(digest)
        process.feed(BlobStored(digest))

    # --- fetching --------------------------------------------------------------------------------
    def fetch(self, process: Process, effect: FetchBlob) -> None:
        """Ask the sources one by one; the first that offers the blob sends all of it, perhaps while it fetches it."""
        digest = effect.digest
        if digest in process.host.blobs:
            process.feed(BlobStored(digest))
            return
        one = self._fetches.setdefault((process, digest), _Fetch(process, digest))
        is_running = one.asked > one.failed
        sources = (*one.sources, *(site for site, _ in effect.sources))
        one.sources = list(dict.fromkeys(sources))[:SOURCES_MAX]
        if not is_running:
            self._ask_next(one, one.asked)

    def _ask_next(self, one: _Fetch, place: int) -> None:
        if one.is_found or place != one.asked:
            return
        if place < len(one.sources):
            one.asked += 1
            source = self._links.hosts[one.sources[place]]
            offer, offered = partial(self._offer, one.digest), partial(self._offered, one)
            exchange = Exchange(one.process, source, "blobs", 0, offer, offered)
            self._calls.begin(exchange, MANIFEST_TIMEOUT_S)
            one.process.later(MANIFEST_STAGGER_S, self._ask_next, one, place + 1)
        elif one.failed == one.asked:
            one.is_found = True  # so that it fails only once
            del self._fetches[one.process, one.digest]
            one.process.feed(BlobFailed(one.digest, "no source has it"))

    def _offer(self, digest: Digest, source: Process, exchange: Exchange) -> None:
        fetch = self._fetches.get((source, digest))
        has_chunks = digest in source.host.blobs or (fetch is not None and fetch.is_found)
        is_offered = has_chunks and source.site.labels.allows(digest, exchange.caller.host.id)
        self._calls.answer(exchange, source if is_offered else None, 0)

    def _offered(self, one: _Fetch, source: object) -> None:
        if not isinstance(source, Process):
            one.failed += 1
            self._ask_next(one, one.asked)
        elif not one.is_found:
            one.is_found = True
            sender, now = source.host, self._clock.now
            size = len(self._small[one.digest]) if one.digest in self._small else BLOB_BYTES
            sender.sent["content"] += size
            sending_s = size / self._links.plan.uplink_bytes_per_s
            sender.uplink_free_at = max(sender.uplink_free_at, now) + sending_s
            # One round trip asks which chunks it has, and one for them.
            takes_s = sender.uplink_free_at - now + self._links.stream_s(sender, one.process.host, 4)
            self.transfer_s[one.process.host.id, one.digest] = sending_s
            one.ends_at = now + takes_s + self._links.plan.commit_s
            if (upstream := self._fetches.get((source, one.digest))) is not None:
                last_chunk_s = self._links.stream_s(sender, one.process.host, 3)
                one.ends_at = max(one.ends_at, upstream.ends_at + last_chunk_s)
            one.process.later(one.ends_at - now, self._arrived, one, source)

    def _arrived(self, one: _Fetch, source: Process) -> None:
        del self._fetches[one.process, one.digest]
        if source.is_running and self._links.passes(source.host, one.process.host):
            self._stored(one.process, one.digest)
        else:
            one.process.feed(BlobFailed(one.digest, "its source is gone"))

    # --- jobs ------------------------------------------------------------------------------------
    def begin(self, process: Process, effect: job.Train | job.Evaluate | job.Check | job.Work) -> None:
        """Begin a piece of a job's work."""
        mean_s = TRAIN_S if isinstance(effect, job.Train) else WORK_S
        process.later(mean_s * self._links.rng.uniform(0.5, 1.5), self._end, process, effect)

    def _end(self, process: Process, effect: job.Train | job.Evaluate | job.Check | job.Work) -> None:
        result: job.JobEvent
        match effect:
            case job.Train(the_job, number, base):
                assert base in process.host.blobs, "a site trains only from parameters that it has"
                self.trained.setdefault((the_job.id, number), []).append(process.host)
                update = self.make(process, (process.host.id, effect))
                result = job.Trained(number, base, update, 100, METRICS)
            case job.Evaluate():
                result = job.Evaluated(effect.parameters, METRICS)
            case job.Check():
                result = job.Checked(effect.model, "agrees")
            case job.ApplyResult(token, _, _, base, ranges):
                assert {base, *ranges} <= process.host.blobs, "a site applies only what it has"
                result = job.WorkDone(token, self.make(process, (base, ranges)), BLOB_BYTES)  # alike at all sites
            case _:
                if isinstance(effect, job.Aggregate | job.AggregateRange):
                    parts = {summand.part for summand in effect.updates}
                    assert parts <= process.host.blobs, "a site averages only what it has"
                result = job.WorkDone(effect.token, self.make(process, effect), BLOB_BYTES)
        process.feed(JobEventReceived(effect.job.id, result))
