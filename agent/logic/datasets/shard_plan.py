"""Decides which shards a site fetches, and which it deletes.

A shard is *kept* if it is part of a whole copy, or of a push that is under way. All others make up the cache, which has
a limit. Its room goes first to the shards that are in use, then to those that jobs will need, the soonest first, and
what is left to those that were used last.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from itertools import chain, islice, zip_longest
from typing import Final

from agent.foundation.backoff import Backoff
from agent.foundation.disk_space import format_bytes
from agent.foundation.errors import Busy, StoreFault
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest
from agent.foundation.state_machine_interface import NEVER

EARLY_FETCHES_MAX: Final = 6
"""Fetches of shards that nobody waits for. A few hide each other's round trips; more would slow the urgent ones."""
FETCHES_MAX: Final = 16
RETRY: Final = Backoff(0.5, 8.0)
COPY_RETRY: Final = Backoff(0.5, 60.0)
"""For all shards of copies together, or a site would try thousands in a row while their source is off."""


class Failure(Struct):
    """The last of the failed fetches in a row."""

    reason: str
    count: int
    at: float
    retry_at: float


class Decision(Struct):
    """What to do now."""

    fetch: tuple[Digest, ...]
    evict: tuple[Digest, ...]


class ShardPlan:
    """The shards of all datasets at one site."""

    def __init__(self) -> None:
        """Begin without datasets."""
        self._sizes: Mapping[Digest, int] = {}
        self._kept: AbstractSet[Digest] = frozenset()
        self._cacheable: AbstractSet[Digest] = frozenset()
        self._copied: dict[Digest, None] = {}
        self._in_use = Counter[Digest]()
        self._last_uses: dict[Digest, float] = {}
        self._fetching: set[Digest] = set()
        self.failures: dict[Digest, Failure] = {}
        self._copy_failures, self._copy_at = 0, -NEVER

    def follow(self, sizes: Mapping[Digest, int], copied: Iterable[Digest], spared: Iterable[Digest]) -> None:
        """Take the shards that may be here.

        ``copied`` are fetched and kept. ``spared`` are kept, but fetched only for use.
        """
        self._sizes, self._copied = sizes, dict.fromkeys(copied)
        self._kept = {*self._copied, *spared}
        self._cacheable = sizes.keys() - self._kept
        self._last_uses = {digest: at for digest, at in self._last_uses.items() if digest in sizes}
        self.failures = {digest: failure for digest, failure in self.failures.items() if digest in sizes}

    def use(self, digests: Collection[Digest], bytes_max: int) -> None:
        """Fetch these shards first, and keep them until ``release``.

        Raises:
            Busy: they fit only once others are released.
            StoreFault: they never fit.
        """
        needed_bytes = sum(map(self._cost, {*self._in_use, *digests}))
        if needed_bytes > bytes_max and any(self._cost(digest) for digest in digests if digest not in self._in_use):
            kind = Busy if sum(map(self._cost, {*digests})) <= bytes_max else StoreFault
            raise kind(
                "the shards of a round do not fit into the site's cache",
                why=f"{format_bytes(needed_bytes)} are needed at once, and it has {format_bytes(bytes_max)}",
                mend="raise storage.shard_cache_bytes, or make the rounds shorter",
            )
        self._in_use.update(digests)

    def release(self, digests: Collection[Digest], now: float) -> None:
        """End a ``use``."""
        self._in_use -= Counter(digests)
        self._last_uses.update(dict.fromkeys(digests, now))

    def fetched(self, digest: Digest, reason: str, now: float) -> None:
        """A fetch has ended; ``reason`` is empty if it has succeeded."""
        self._fetching.discard(digest)
        before = self.failures.pop(digest, None)
        if reason:
            count = 0 if before is None else before.count
            self.failures[digest] = Failure(reason, count + 1, now, now + RETRY.pause_s(count))
        if digest not in self._copied:
            return
        if not reason:
            self._copy_failures = 0
            return
        self._copied[digest] = self._copied.pop(digest)  # one lost shard must not hold up the others
        if now >= self._copy_at:
            self._copy_at = now + COPY_RETRY.pause_s(self._copy_failures)
            self._copy_failures += 1

    def decide(
        self,
        held: AbstractSet[Digest],
        expected: Sequence[Sequence[Digest]],
        bytes_max: int,
        now: float,
        *,
        needs_room: bool = False,
    ) -> Decision:
        """Return what to do; ``fetched`` must follow each fetch.

        Args:
            held: the site's complete blobs.
            expected: for each job the shards that it will need, the soonest first.
            bytes_max: of the cache.
            now: monotonic seconds.
            needs_room: the site's disk or quota is full.
        """
        wanted = dict.fromkeys(self._in_use)
        room = bytes_max - sum(map(self._cost, self._fetching.union(wanted)))
        for digest in filter(None, chain.from_iterable(zip_longest(*expected))):
            if digest not in wanted:
                cost = 0 if digest in self._fetching else self._cost(digest)
                if cost > room:
                    break
                wanted[digest], room = None, room - cost
        idle = (self._cacheable & held) - wanted.keys() - self._fetching
        evict = []
        for digest in sorted(idle, key=lambda digest: (-self._last_uses.get(digest, -NEVER), digest)):
            room -= self._sizes[digest]
            if room < 0 or needs_room:
                evict.append(digest)
        fetch = self._begin(self._in_use, FETCHES_MAX, held, now) + self._begin(wanted, EARLY_FETCHES_MAX, held, now)
        if now >= self._copy_at:
            fetch += self._begin(self._copied, EARLY_FETCHES_MAX, held, now)
        return Decision(fetch, tuple(evict))

    def next_retry_at(self, now: float) -> float:
        """When a fetch that has failed may be tried again."""
        times = (self._copy_at, *(failure.retry_at for failure in self.failures.values()))
        return min((at for at in times if at > now), default=NEVER)

    def _cost(self, digest: Digest) -> int:
        return self._sizes[digest] if digest in self._cacheable else 0

    def _begin(self, digests: Iterable[Digest], most: int, held: AbstractSet[Digest], now: float) -> tuple[Digest, ...]:
        missing = (digest for digest in digests if digest not in held and digest in self._sizes)
        due = (
            digest
            for digest in missing
            if digest not in self._fetching and (digest not in self.failures or now >= self.failures[digest].retry_at)
        )
        begun = tuple(islice(due, max(most - len(self._fetching), 0)))
        self._fetching.update(begun)
        return begun
