"""An origin has a model, and all other sites fetch it. Membership is not simulated: all sites share one list."""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from random import Random
from types import SimpleNamespace
from typing import Any, Final

from agent.foundation.ids import Digest, SiteId
from agent.logic.catalog.rollout import in_order
from agent.logic.distribution.fetch_events import FetchNotice
from agent.logic.distribution.missing_chunks import ones
from agent.logic.membership.coordinates import Position
from agent.logic.site.models.blob_search import BlobSearch, FileSet, LocationHints
from agent.logic.site.site_events_and_effects import AddSources, CallEnded, FetchBlob, SiteEffect
from agent.simulation.swarm.links import Link, Timeline
from agent.simulation.swarm.transfer import Host, Surroundings, Transfer
from agent.wire.limits import BLOB_BYTES_MAX, CHUNK_BYTES
from agent.wire.membership_records import InboundBlock
from agent.wire.mesh_calls import Have, HaveReply

DEATH_KNOWN_AFTER_S: Final = 10.0
MODEL_RETRY_S: Final = 2.0
"""After a search has failed."""
PROBES: Final = 60
"""Measurements of each site from which its network coordinate comes."""


@dataclass(frozen=True, slots=True)
class Plan:
    """A scenario. Sites are numbered from 1 in the order in which they sort themselves; 0 is the origin."""

    sites: int
    chunks: int
    """Of each file."""
    files: int = 1
    seed: int = 1
    megabits_per_s: float = 100.0
    """Of each site, in each direction."""
    uplinks: Mapping[int, float] = field(default_factory=dict)
    downlinks: Mapping[int, float] = field(default_factory=dict)
    """Mbit/s of the sites that differ."""
    round_trip_s: float = 0.02
    regions: int = 1
    """Site ``n`` is in region ``n % regions``."""
    between_regions_s: float = 0.1
    placed: Mapping[int, int] = field(default_factory=dict)
    """The regions of the sites that differ."""
    access_s: Mapping[int, float] = field(default_factory=dict)
    """What a slow access link, such as a satellite's, adds to all round trips of a site."""
    has_labels: bool = True
    """Otherwise only measured round trips show the regions."""
    has_coordinates: bool = True
    """False: a new cluster, whose network coordinates have not settled."""
    spread_s: float = 1.0
    """The sites hear of the model within so long."""
    failing_share: float = 0.0
    """So many sites fall silent, at random times within the time of one copy."""
    failures: Mapping[int, float] = field(default_factory=dict)
    """When further sites do."""
    idle: frozenset[int] = frozenset()
    """Sites that are expected to fetch the model, and do not."""
    unlisted_holders: frozenset[int] = frozenset()
    """Sites that have it, which nobody knows."""
    metered: frozenset[int] = frozenset()
    hidden: frozenset[int] = frozenset()
    not_streaming: frozenset[int] = frozenset()
    coded_share: float = 1.0
    """The share of a chunk's bytes that a stream carries."""
    liars: frozenset[int] = frozenset()
    message_chunks: int = 1

    @property
    def copy_s(self) -> float:
        """The time that one copy takes on a usual link."""
        return self.files * self.chunks * CHUNK_BYTES * 8 / (self.megabits_per_s * 1e6)


@dataclass(frozen=True, slots=True)
class Outcome:
    """Amounts are in copies of the model, and times in multiples of ``Plan.copy_s``."""

    finished: dict[int, float]
    """When each surviving site that wanted the model had it; infinite if never."""
    sent: list[float]
    """By each site."""
    crossed: list[float]
    """Into each region."""
    report_share: float
    """Bytes of availability reports for each byte of chunks."""
    restarts: int
    """Fetches that failed after they had stored a chunk."""

    @property
    def last(self) -> float:
        """When the last site finished."""
        return max(self.finished.values())


class _Site:
    """Connects a ``BlobSearch`` with its transfers, as the site's machine and its driver do."""

    def __init__(self, world: "SwarmWorld", host: Host) -> None:
        self._world, self._host, self._time = world, host, world.time
        others = {site: member for site, member in world.members.items() if site != host.id}
        swim: Any = SimpleNamespace(
            members=lambda: others,
            record=world.members[host.id].record,
            distance_s=lambda site: world.round_trip_s(host, world.hosts[site]),
            is_metered=False,  # it has no hours for transfers
        )
        identities: Any = SimpleNamespace(issuer_sites=list, get=world.identities.get)
        region = world.identities[host.id].claims.region
        self._search = BlobSearch(swim, identities, world.rng, self._carry_out, self._ask, region)
        self._transfers: dict[Digest, Transfer] = {}
        self._lacking = len(world.digests)
        self.finished_at = inf
        self.restarts = 0

    def find(self, digest: Digest) -> None:
        self._search.find(digest, self._world.leads, BLOB_BYTES_MAX)

    def _carry_out(self, effect: SiteEffect) -> None:
        if isinstance(effect, FetchBlob):
            digest = effect.digest
            assert digest not in self._transfers, "a search runs one fetch at a time"
            ended, noticed = partial(self._ended, digest), partial(self._noticed, digest)
            self._transfers[digest] = Transfer(self._world.surroundings, self._host, digest, ended, noticed)
            self._transfers[digest].add(effect)
        elif isinstance(effect, AddSources):
            self._transfers[effect.fetch.digest].add(effect.fetch)

    def _noticed(self, digest: Digest, notice: FetchNotice) -> None:
        self._search.noticed(digest, notice, self._time.now)

    def _ended(self, digest: Digest, is_complete: bool) -> None:  # noqa: FBT001 - a callback
        del self._transfers[digest]
        if is_complete:
            self._search.stored(digest)
            self._lacking -= 1
            if not self._lacking:
                self.finished_at = self._time.now
            return
        self.restarts += any(self._host.maps.get(digest, b""))
        if not self._search.goes_on(digest, self._time.now):
            self._time.after(MODEL_RETRY_S, partial(self.find, digest))
        self._woke()

    def _woke(self) -> None:
        self._search.woke(self._time.now)
        if (wake_at := self._search.wake_at()) < inf:
            self._time.at(wake_at, self._woke)

    def _ask(self, site: SiteId | None, _: object, have: object, timeout_s: float, then: Callable[..., None]) -> None:
        assert site is not None
        assert isinstance(have, Have)
        other = self._world.hosts[site]
        is_held = other.maps.get(Digest(have.blobs[0])) == self._world.whole
        reply = None if other.link.is_cut else HaveReply((is_held,))
        after_s = timeout_s if reply is None else 3 * self._world.round_trip_s(self._host, other)
        self._time.after(after_s, lambda: then(CallEnded(0, site, reply), self._time.now))


class SwarmWorld:
    """One run of a plan."""

    def __init__(self, plan: Plan) -> None:
        self._plan, self.time, self.rng = plan, Timeline(), Random(plan.seed)  # noqa: S311 - seeded
        origin, *others = (SiteId(self.rng.randbytes(32)) for _ in range(plan.sites + 1))
        self._ids = [origin, *in_order("model:1", others)]
        self.hosts = {site: self._host(number, site) for number, site in enumerate(self._ids)}
        self.digests = [Digest(self.rng.randbytes(32)) for _ in range(plan.files)]
        self.whole = bytearray(ones(plan.chunks).to_bytes(-(-plan.chunks // 8), "little"))
        coordinates = self._measure_coordinates()
        self.members, self.identities = dict[SiteId, Any](), dict[SiteId, Any]()
        for number, site in enumerate(self._ids):
            record = SimpleNamespace(site=site, endpoint=None, coordinate=coordinates.get(site, b""))
            record.is_metered, record.closed = number in plan.metered, InboundBlock.MESH * (number in plan.hidden)
            self.members[site] = SimpleNamespace(state="alive", record=record)
            label = f"region-{self.hosts[site].region}" if plan.has_labels else "default"
            self.identities[site] = SimpleNamespace(claims=SimpleNamespace(region=label))
        files = FileSet(b"model", plan.files, plan.files * plan.chunks * CHUNK_BYTES)
        self.leads = replace(LocationHints((), [origin], fetchers=self._ids[1:]), file_set=files)
        self.surroundings = Surroundings(
            self.time, self.rng, self.hosts, self.round_trip_s, plan.chunks, plan.message_chunks, plan.coded_share
        )

    def _host(self, number: int, site: SiteId) -> Host:
        plan = self._plan
        up, down = (rates.get(number, plan.megabits_per_s) * 1e6 / 8 for rates in (plan.uplinks, plan.downlinks))
        link = Link(self.time, up, down)
        region, streams = plan.placed.get(number, number % plan.regions), number not in plan.not_streaming
        return Host(site, link, region, streams, number in plan.liars, plan.access_s.get(number, 0.0))

    def round_trip_s(self, one: Host, other: Host) -> float:
        """The round trip between two idle sites."""
        between_s = self._plan.round_trip_s if one.region == other.region else self._plan.between_regions_s
        return one.access_s + between_s + other.access_s

    def _measure_coordinates(self) -> dict[SiteId, bytes]:
        if self._plan.has_labels or not self._plan.has_coordinates:
            return {}
        positions = {site: Position(self.rng) for site in self._ids}
        for site in self._ids * PROBES:
            if (other := self.rng.choice(self._ids)) != site:
                measured_s = self.round_trip_s(self.hosts[site], self.hosts[other]) * self.rng.uniform(1.0, 1.1)
                positions[site].observe(other, positions[other].coordinate, measured_s)
        return {site: position.coordinate.pack() for site, position in positions.items()}

    def _fail(self, site: SiteId) -> None:
        self.hosts[site].link.is_cut = True
        self.time.after(DEATH_KNOWN_AFTER_S, partial(setattr, self.members[site], "state", "dead"))

    def run(self) -> Outcome:
        """Run until all sites have the model, but at most ten times as long as a copy takes, and two minutes."""
        plan, numbers = self._plan, range(1, self._plan.sites + 1)
        for number in (0, *plan.unlisted_holders):
            self.hosts[self._ids[number]].maps = dict.fromkeys(self.digests, self.whole)
        failing = self.rng.sample(numbers, round(plan.failing_share * plan.sites))
        failures = {number: self.rng.uniform(0.0, plan.copy_s) for number in failing} | dict(plan.failures)
        for number, at in failures.items():
            self.time.at(at, partial(self._fail, self._ids[number]))
        wanting = [number for number in numbers if number not in plan.idle | plan.unlisted_holders]
        sites = {number: _Site(self, self.hosts[self._ids[number]]) for number in wanting}
        for site in sites.values():
            heard_at = self.rng.uniform(0.0, plan.spread_s)
            for digest in self.digests:
                self.time.at(heard_at, partial(site.find, digest))
        self.time.run(10 * plan.copy_s + 120)
        return self._outcome({number: site for number, site in sites.items() if number not in failures})

    def _outcome(self, survivors: dict[int, _Site]) -> Outcome:
        plan, hosts = self._plan, self.hosts.values()
        sent, crossed = Counter[Host](), Counter[int]()
        for host in hosts:
            sent.update(host.received)
            crossed[host.region] += sum(
                count for sender, count in host.received.items() if sender.region != host.region
            )
        copy = plan.files * plan.chunks
        return Outcome(
            {number: site.finished_at / plan.copy_s for number, site in survivors.items()},
            [sent[host] / copy for host in hosts],
            [crossed[region] / copy for region in range(plan.regions)],
            sum(host.report_bytes for host in hosts) / max(1, sent.total() * CHUNK_BYTES),
            sum(site.restarts for site in survivors.values()),
        )
