"""Keeps a site's whole copies of shared datasets, and fetches the shards that its jobs ask for.

``agent.logic.datasets.shard_plan`` decides what is fetched and deleted, and the site's machine does that with the blob
store and transfers that models use. This driver reads the indexes, and lets its callers wait.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Final

from agent.daemon.core.feature_interface import Core
from agent.daemon.datasets.unfinished_pushes import UnfinishedPushes
from agent.daemon.datasets.versions import is_allowed_here, list_running_jobs, list_versions, list_versions_in_use
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Busy, Corruption, Malformed, NotFound, Refused, Unreachable
from agent.foundation.ids import Digest, SiteId, short
from agent.logic.bundles.error_summary import CACHE_IN_USE, SHARD_MISSING
from agent.logic.datasets.index import INDEX_BYTES_MAX, DatasetIndex, decode_index
from agent.logic.datasets.shard_plan import ShardPlan
from agent.logic.site.site_events_and_effects import BlobDamaged, ShardClaim, ShardsClaimed, ShardsPlanned, WantedShard
from agent.wire.answers.datasets import HeldShards
from agent.wire.catalog_documents import Job
from agent.wire.documents.shared_dataset import SharedDataset, find_by_index
from agent.wire.residency_matching import stays_within

LOOK_S: Final = 5.0
"""Jobs end, and files are found damaged, without notice to this driver."""
PATIENCE_S: Final = 30.0
"""A caller waits so long for a shard whose fetches fail, or for a dataset's document: a holder may be restarting."""
STALLED_S: Final = 180.0
"""And so long while fetches neither fail nor bring data."""
PEERS_MAX: Final = 64
"""Sites of a job that are asked for a shard before any others, if no holder answers."""
REASON_CHARS_MAX: Final = 300

_log = logging.getLogger("atoll.datasets")


class ShardCache:
    """The shards of all shared datasets at this site. A shard is named by its place in the index."""

    def __init__(self, core: Core) -> None:
        """Nothing is fetched before ``run``."""
        self._core, self._site = core, core.site
        self.pushes = UnfinishedPushes()
        self._plan = ShardPlan()
        self._indexes: dict[Digest, DatasetIndex] = {}
        self._unreadable: dict[Digest, str] = {}
        self._asked = Counter[Digest]()
        """The indexes of the versions for which callers wait, or whose files they use."""
        self._ahead: dict[str, tuple[Digest, Sequence[int]]] = {}
        self._handed_over: set[SharedDataset] = set()
        self._standing_in: frozenset[str] = frozenset()
        self._basis: object = None
        self._sources: dict[Digest, tuple[SharedDataset, int]] = {}
        """A version and the size of each blob that may be here."""
        self._possible_shards: dict[str, frozenset[Digest]] = {}
        self._needs_room = False
        self._is_due, self._has_looked = asyncio.Event(), asyncio.Event()
        core.site.dataset_blobs.on_fetched = self._fetched
        core.site.dataset_blobs.on_full = self._make_room

    # --- for jobs --------------------------------------------------------------------------------
    async def index(self, digest: Digest) -> DatasetIndex:
        """Return a dataset's index, which is fetched if it is missing.

        Raises:
            AtollError: the catalog lacks the dataset, this site may not have it, or no site sends it.
        """
        if digest not in self._indexes:
            with self._asking_for(digest), _telling_other_sites():
                await self._wait_for_document(digest)
                with self._using([digest]):
                    while digest not in self._indexes:
                        if digest in self._unreadable:
                            raise Malformed("the dataset's index cannot be read", why=self._unreadable[digest])
                        await self._wait_until_held(digest)
                        await self.look()
        return self._indexes[digest]

    @asynccontextmanager
    async def open(self, job: Job, shards: Sequence[int]) -> AsyncIterator[dict[int, Path]]:
        """Fetch the shards that are missing, and keep their verified files until the context ends.

        Raises:
            AtollError: as ``index``; or the job may not use the dataset, or the shards do not fit into the cache.
        """
        with self._asking_for(Digest(job.shared_data)), ExitStack() as pinned:
            index = await self.index(Digest(job.shared_data))
            with _telling_other_sites():
                self._require_allowed(job)
                if not all(0 <= place < len(index.shards) for place in shards):
                    raise Malformed(f"the dataset has only {len(index.shards):,} shards")
                digests = {place: index.shards[place].digest for place in shards}
                pinned.enter_context(self._using(digests.values()))
                paths = {place: await self._verified_path(digest) for place, digest in digests.items()}
            yield paths

    def prefetch(self, job: Job, shards: Sequence[int]) -> None:
        """Begin to fetch, in this order, as many shards as fit. This replaces the job's earlier list."""
        self._ahead[job.id] = Digest(job.shared_data), shards
        self.wake()

    def _require_allowed(self, job: Job) -> None:
        version = find_by_index(self._site.catalog.of_kind(SharedDataset), job.shared_data, job.shared_name)
        if version is None or not stays_within(job.residency, version.residency, self._site.identities.groups):
            raise Refused(f"the job's name or residency of {job.dataset} is not that of the dataset")

    @contextmanager
    def _asking_for(self, index: Digest) -> Iterator[None]:
        self._asked[index] += 1
        try:
            yield
        finally:
            self._asked -= Counter([index])

    @contextmanager
    def _using(self, digests: Collection[Digest]) -> Iterator[None]:
        try:
            self._plan.use(digests, self._core.settings.storage.shard_cache_bytes)
        except Busy as error:
            error.summary = CACHE_IN_USE
            raise
        self.wake()
        try:
            yield
        finally:
            self._plan.release(digests, monotonic_s())
            self.wake()

    async def _wait_for_document(self, index: Digest) -> None:
        """A job's document may be here a moment before its dataset's."""
        until = monotonic_s() + PATIENCE_S
        while not (
            found := [version for version in self._site.catalog.of_kind(SharedDataset) if version.index == index]
        ):
            if monotonic_s() > until:
                raise NotFound(f"the catalog has no dataset with the index {short(index)}")
            await self._has_looked.wait()
        if not any(is_allowed_here(self._site, version) for version in found):
            raise Refused(f"dataset {found[0].dataset} may be in {', '.join(found[0].residency)} only")

    async def _verified_path(self, digest: Digest) -> Path:
        """A damaged file is fetched once more."""
        await self._wait_until_held(digest)
        with suppress(Corruption, NotFound):
            return await self._verify(digest)
        self.wake()
        await self._wait_until_held(digest)
        return await self._verify(digest)

    async def _verify(self, digest: Digest) -> Path:
        try:
            return await self._core.blobs.verified_path(digest)
        except (Corruption, NotFound) as error:
            self._core.driver.feed(BlobDamaged(digest, is_missing=isinstance(error, NotFound)))
            raise

    async def _wait_until_held(self, digest: Digest) -> None:
        began = moved_at = monotonic_s()
        received: object = None
        while digest not in self._site.held:
            progress, failure = self._core.blobs.progress(digest), self._plan.failures.get(digest)
            if progress is not None and progress.stored_bytes != received:
                received, moved_at = progress.stored_bytes, monotonic_s()
            has_failed = failure is not None and failure.at > began + PATIENCE_S
            if has_failed or monotonic_s() > moved_at + STALLED_S:
                error = Unreachable(
                    "a file of the shared dataset cannot be fetched",
                    why=failure.reason if failure else f"nothing has arrived for {STALLED_S:.0f} s",
                    mend="start a site that atoll dataset show lists, or repeat atoll dataset push",
                )
                error.summary = SHARD_MISSING
                raise error
            await self._has_looked.wait()

    # --- for the rest of the feature -------------------------------------------------------------
    def wake(self) -> None:
        """Look at the catalog, the jobs and the settings soon."""
        self._is_due.set()

    async def look(self) -> None:
        """Return once all that has changed until now is taken into account."""
        for _ in range(2):  # the first look may have begun already
            self.wake()
            await self._has_looked.wait()

    def is_handing_over(self, version: SharedDataset) -> bool:
        """Whether this site is a former holder, and does not know yet that the present ones have everything."""
        return self._site.me in version.former_holders and version not in self._handed_over

    def stand_in_for(self, names: frozenset[str]) -> None:
        """Keep whole copies of the versions with these documents, in place of dead holders."""
        self._standing_in = names
        self.wake()

    def must_copy(self, version: SharedDataset) -> bool:
        """Whether this site is a holder or a stand-in."""
        return self._site.me in version.holders or version.name in self._standing_in

    def _must_keep(self, version: SharedDataset) -> bool:
        return self.must_copy(version) or self.is_handing_over(version)

    def note_handed_over(self, version: SharedDataset) -> None:
        """All holders have a complete copy, so what this site has is only a cache."""
        self._handed_over.add(version)
        self.wake()

    def count_held(self, version: SharedDataset) -> HeldShards:
        """Return what this site has of a version."""
        held, index = self._site.held, self._indexes.get(version.index)
        shards = () if index is None else index.shards
        here = [shard.bytes for shard in shards if shard.digest in held]
        missing = (digest for digest in (version.index, *(shard.digest for shard in shards)) if digest not in held)
        failure = next(filter(None, map(self._plan.failures.get, missing)), None)
        problem = failure.reason if failure else ""
        if problem and index is None:
            problem = f"it lacks the dataset's index, which a push of the same files brings back: {problem}"
        problem = self._unreadable.get(version.index, problem)
        is_complete = bool(shards) and len(here) == len(shards) and version.index in held
        return HeldShards(
            shards=len(here),
            bytes=sum(here),
            is_complete=is_complete,
            is_kept=self._must_keep(version),
            is_stand_in=version.name in self._standing_in,
            problem=problem[:REASON_CHARS_MAX],
        )

    async def run(self) -> None:
        """Fetch and delete shards, until cancelled."""
        while True:
            self._is_due.clear()
            versions = self._list_versions()
            await self._read_indexes(versions)
            self._claim(versions)
            self._carry_out(now := monotonic_s())
            self._has_looked.set()
            self._has_looked = asyncio.Event()
            with suppress(TimeoutError):
                async with asyncio.timeout(min(LOOK_S, self._plan.next_retry_at(now) - now)):
                    await self._is_due.wait()

    def _fetched(self, digest: Digest, reason: str) -> None:
        self._plan.fetched(digest, reason, monotonic_s())
        self.wake()

    def _make_room(self) -> None:
        self._needs_room = True
        self.wake()

    def _list_versions(self) -> list[SharedDataset]:
        site = self._site
        asked = (version for version in list_versions(site) if version.index in self._asked)
        versions = {version.name: version for version in (*list_versions_in_use(site), *asked)}
        return [version for _, version in sorted(versions.items()) if is_allowed_here(site, version)]

    async def _read_indexes(self, versions: Sequence[SharedDataset]) -> None:
        wanted = {version.index for version in versions}
        self._indexes = {digest: index for digest, index in self._indexes.items() if digest in wanted | {*self._asked}}
        self._unreadable = {digest: why for digest, why in self._unreadable.items() if digest in wanted}
        for digest in (wanted & self._site.held) - self._indexes.keys() - self._unreadable.keys():
            try:
                self._indexes[digest] = await asyncio.to_thread(_read_index, await self._verify(digest))
            except Malformed as error:
                self._unreadable[digest] = f"{error}; a newer release may have written it"
            except (AtollError, OSError) as error:
                _log.warning("the index %s of a dataset cannot be read: %s", short(digest), error)

    def _claim(self, versions: Sequence[SharedDataset]) -> None:
        """Tell the plan and the site which blobs belong to datasets, if that has changed."""
        is_gone = self._site.identities.is_gone  # without such a holder, what is left here may be the last copy
        self._handed_over.intersection_update(version for version in versions if not any(map(is_gone, version.holders)))
        self.pushes.expire(monotonic_s())
        basis = versions, {*self._indexes}, {*self._handed_over}, self._standing_in, self.pushes.changes
        if basis == self._basis:
            return
        self._basis, self._sources = basis, {}
        claims = {digest: ShardClaim(name, None) for name, digest in self.pushes}
        copied, spared = list[Digest](), [*claims]
        for version in versions:
            shards = self._indexes[version.index].shards if version.index in self._indexes else ()
            sizes = {version.index: INDEX_BYTES_MAX} | {shard.digest: shard.bytes for shard in shards}
            own = ShardClaim(version.title, version.residency)
            for digest, size in sizes.items():
                claims[digest] = _either(claims[digest], own) if digest in claims else own
                if version.is_active or digest not in self._sources:
                    self._sources[digest] = version, size
            copied += sizes if self.must_copy(version) else ()
            spared += sizes if self.is_handing_over(version) else (version.index,)
            copied += (version.index,) if self.is_handing_over(version) else ()  # without it, no shard is offered
        self._note_possible_shards(versions)
        spared += (digest for digests in self._possible_shards.values() for digest in digests)  # versions share shards
        self._plan.follow({digest: size for digest, (_, size) in self._sources.items()}, copied, spared)
        self._core.driver.feed(ShardsClaimed(claims, self._possible_shards))

    def _note_possible_shards(self, versions: Sequence[SharedDataset]) -> None:
        """Only what was here when the index was first missed counts, so that later blobs cannot fill the disk."""
        before = self._possible_shards
        self._possible_shards = {
            version.title: before[version.title] if version.title in before else frozenset(self._site.held)
            for version in versions
            if version.index not in self._indexes and self._must_keep(version)
        }

    def _carry_out(self, now: float) -> None:
        running = {job.id for job in list_running_jobs(self._site)}
        self._ahead = {job: ahead for job, ahead in self._ahead.items() if job in running}
        expected = [
            [index.shards[place].digest for place in places if 0 <= place < len(index.shards)] if index else [digest]
            for digest, places in self._ahead.values()
            for index in [self._indexes.get(digest)]
        ]
        bytes_max, needs_room, self._needs_room = self._core.settings.storage.shard_cache_bytes, self._needs_room, False
        decision = self._plan.decide(self._site.held, expected, bytes_max, now, needs_room=needs_room)
        if decision.fetch or decision.evict:
            self._core.driver.feed(ShardsPlanned(tuple(map(self._describe_wanted, decision.fetch)), decision.evict))

    def _describe_wanted(self, digest: Digest) -> WantedShard:
        version, size = self._sources[digest]
        holders = (*version.holders, *version.former_holders)
        return WantedShard(digest, size, version.residency, holders, self._list_peers(version))

    def _list_peers(self, version: SharedDataset) -> tuple[SiteId, ...]:
        """The committees of its jobs, which as a rule train too."""
        jobs = (job for job in list_running_jobs(self._site) if job.shared_data == version.index)
        return tuple(dict.fromkeys(site for job in jobs for site in job.committee))[:PEERS_MAX]


@contextmanager
def _telling_other_sites() -> Iterator[None]:
    """Let ``atoll job show`` at any site say what is wrong, and its remedy. The cache's errors quote no samples."""
    try:
        yield
    except AtollError as error:
        error.summary = error.summary or "; ".join(filter(None, (error.what, error.mend)))
        raise


def _read_index(path: Path) -> DatasetIndex:
    with path.open("rb") as file:
        return decode_index(file.read(INDEX_BYTES_MAX + 1))


def _either(one: ShardClaim, other: ShardClaim) -> ShardClaim:
    """A shard of two versions may be wherever one of them may."""
    if one.residency is None or other.residency is None or one.residency == other.residency:
        return other
    return ShardClaim(
        other.owner, tuple(sorted({*one.residency, *other.residency})) if one.residency and other.residency else ()
    )
