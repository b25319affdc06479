"""The steps of a job's secure sum, from files to files.

Keys, shares and metrics are handled in threads of the control process. Parameters are masked in the gate, and added and
unmasked in the aggregation process. Results are temporary files in the job's folder, which the caller deletes.
"""

import asyncio
import contextlib
import shutil
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from hashlib import sha256
from itertools import count
from pathlib import Path
from statistics import mode

from agent.drivers.processes.files_passed_to_workers import created, opened
from agent.drivers.training.aggregation_process import ROUND_SAMPLES_MAX, Aggregated, AggregationProcess, WeightedUpdate
from agent.drivers.training.privacy_filter_process import RELEASE_S_MAX, PrivacyFilter
from agent.features.privacy.drivers.sum_secrets import StoredSecret, SumSecrets
from agent.features.privacy.logic.secure_sums.cohort import Cohort
from agent.features.privacy.logic.secure_sums.envelopes import (
    PACKED_BYTES_MAX,
    Envelope,
    SitesAtFault,
    Tally,
    opening_masks,
    tally_of,
)
from agent.features.privacy.logic.secure_sums.masks import Stream, masked
from agent.features.privacy.logic.secure_sums.metric_rows import MetricLayout, RoundKey
from agent.features.privacy.logic.secure_sums.site_secret import SiteSecret, usable_keys
from agent.foundation.errors import Malformed
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.training.masking_messages import AddWords, Mask, MaskUpdate, UnmaskSum
from agent.logic.training.privacy_filter_messages import Released
from agent.logic.training.trainer_messages import AttemptFailed, Metrics, UpdatesRejected
from agent.wire.catalog_documents import Job
from agent.wire.mesh_calls import MetricCounts
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.secure_sum_messages import SumCohort

OTHER_SIZE = "its masked update has another size than most"


class MaskedFiles(Struct):
    """What leaves a site."""

    envelope: bytes
    words: Path | None
    """None if only metrics are summed."""


class UnmaskedSum(Struct):
    """The result of a secure sum."""

    mean: Aggregated | None
    metrics: Metrics
    counts: MetricCounts | None


class SecureSums:
    """Every step raises ``AttemptFailed`` or ``OSError`` if it fails, and gives the same bytes when it is repeated."""

    def __init__(
        self, gate: PrivacyFilter, aggregation: AggregationProcess, secrets: SumSecrets, folder: Callable[[str], Path]
    ) -> None:
        """``folder`` creates and returns the folder of a job id."""
        self._gate, self._aggregation, self._folder = gate, aggregation, folder
        self._numbers = count()
        self.secrets = secrets

    async def mask(self, job: Job, cohort: SumCohort, key: bytes, base: Path | None) -> MaskedFiles:
        """Mask what was kept with ``key``; ``base``: the cohort's parameters, which an update needs."""
        terms = _Terms(cohort)
        kept, site = await asyncio.to_thread(self._site, job, terms, key)
        masks, words, wide = tuple(site.masks()), None, b""
        if kept.has_update:
            if base is None:
                raise AttemptFailed("the round's parameters are not here")
            request = MaskUpdate(job, terms.share([site.place]), masks)
            plain = self.secrets.path(job.id, cohort.round, key, "update")
            words = self._new_path(job, cohort.round)
            with contextlib.ExitStack() as files:
                row = files.enter_context(self._scratch(job, cohort.round))
                given = (opened(plain), opened(base), created(words), created(row))
                descriptors = [files.enter_context(opener) for opener in given]
                async with self._gate.process(job) as worker:
                    await worker.ask(request, descriptors, expect=Released, timeout_s=RELEASE_S_MAX)
                wide = await asyncio.to_thread(row.read_bytes)

        def envelope() -> bytes:
            figures = masked(terms.figures.row(kept.metrics, kept.counts), masks, Stream.FIGURES)
            return pack(Envelope(site.sealed_shares(), figures, wide))

        return MaskedFiles(await asyncio.to_thread(envelope), words)

    async def add_words(self, job: Job, round_: int, parts: Sequence[Path]) -> Path:
        """Add the same part of several masked updates.

        Raises:
            UpdatesRejected: these have another size than most.
        """
        await asyncio.to_thread(_check_sizes, parts)
        total = self._new_path(job, round_)
        with contextlib.ExitStack() as files:
            given = [files.enter_context(opener) for opener in (created(total), *map(opened, parts))]
            await self._aggregation.ask(AddWords(), given)
        return total

    async def join(self, job: Job, round_: int, ranges: Sequence[Path]) -> Path:
        """Put the sums of all parts together."""
        whole = self._new_path(job, round_)

        def copy() -> None:
            with created(whole) as descriptor, open(descriptor, "wb", closefd=False) as out:
                for path in ranges:
                    with path.open("rb") as part:
                        shutil.copyfileobj(part, out)

        await asyncio.to_thread(copy)
        return whole

    async def add_envelopes(self, cohort: SumCohort, envelopes: Sequence[tuple[SiteId, Path]]) -> bytes:
        """Return the tally.

        Raises:
            UpdatesRejected: these envelopes do not fit the cohort.
        """
        return await asyncio.to_thread(_tally, _Terms(cohort), envelopes)

    async def open_shares(
        self, job: Job, cohort: SumCohort, key: bytes, survivors: Sequence[SiteId], tally: Path
    ) -> bytes:
        """Return this site's shares that unmask the sum of ``survivors``, which the cohort has signed."""
        terms = _Terms(cohort)

        def shares() -> bytes:
            found = terms.tally(tally, survivors)
            _, site = self._site(job, terms, key, survivors=bytes(found.survivors))
            with _named(terms):
                return site.release(found.survivors, found.boxes_for(site.place))

        return await asyncio.to_thread(shares)

    async def unmask(
        self,
        job: Job,
        cohort: SumCohort,
        survivors: Sequence[SiteId],
        tally: Path,
        shares: Sequence[tuple[SiteId, bytes]],
        words: Path | None,
        base: Path | None,
        carried: Path | None,
    ) -> UnmaskedSum:
        """Open the sum, and apply the job's rules to the mean.

        Without ``words`` and ``base``, only metrics were summed.
        """
        terms = _Terms(cohort)

        def figures() -> tuple[Tally, tuple[Mask, ...], Metrics, MetricCounts | None]:
            found = terms.tally(tally, survivors)
            released = {terms.place(site): share for site, share in shares}
            with _named(terms):
                masks = tuple(opening_masks(terms.cohort, found, released))
            return found, masks, *terms.figures.pooled(masked(found.figures, masks, Stream.FIGURES))

        found, masks, metrics, counts = await asyncio.to_thread(figures)
        if words is None or base is None:
            return UnmaskedSum(None, metrics, counts)
        with self._scratch(job, cohort.round) as wide, self._scratch(job, cohort.round) as mean:
            await asyncio.to_thread(wide.write_bytes, found.wide)
            with contextlib.ExitStack() as files:
                given = (opened(words), opened(wide), opened(base), created(mean))
                request = UnmaskSum(job, terms.share(found.survivors), masks)
                await self._aggregation.ask(request, [files.enter_context(opener) for opener in given])
            # Sites claim their weights, and it is too late to leave one out.
            update = WeightedUpdate(mean, min(terms.weight(found.survivors), ROUND_SAMPLES_MAX - 1))
            # The mean of integers would round a single update again, to the scale of each block's largest value.
            as_it_is = replace(job, is_float_mean=True)
            made = await self._aggregation.aggregate(as_it_is, cohort.round, [update], base, carried)
        return UnmaskedSum(made, metrics, counts)

    def _site(self, job: Job, terms: "_Terms", key: bytes, **more: bytes) -> tuple[StoredSecret, SiteSecret]:
        kept = self.secrets.use(job.id, terms.given.round, key)
        if kept.base != terms.given.base:
            what = "the cohort of a secure aggregation has other parameters than the site"
            raise AttemptFailed(what, summary=what, cause="site")
        with _named(terms):
            site = SiteSecret(kept.secret, terms.cohort)
        self.secrets.use(job.id, terms.given.round, key, cohort=terms.cohort.digest, **more)
        return kept, site

    def _new_path(self, job: Job, round_: int) -> Path:
        """Return a new path that is named like a mean, so that a later round deletes the file if a crash leaves it."""
        return self._folder(job.id) / f"mean-{round_}-{next(self._numbers)}.masked"

    @contextlib.contextmanager
    def _scratch(self, job: Job, round_: int) -> Iterator[Path]:
        path = self._new_path(job, round_)
        try:
            yield path
        finally:
            path.unlink(missing_ok=True)


class _Terms:
    """A job's cohort, as ``agent.features.privacy.logic.secure_sums`` needs it."""

    def __init__(self, given: SumCohort) -> None:
        self.given = given
        keys = [_round_key(key.key) for key in given.keys]
        publics = usable_keys([None if key is None else key.public for key in keys])
        self.cohort = Cohort(sha256(pack(given)).digest(), publics, given.threshold)
        # So many that any survivors have two honest sites with a metric.
        holders_min = len(keys) - given.survivors_min + given.colluders + 2
        self.figures = MetricLayout([key for key in keys if key is not None], holders_min)

    def place(self, site: SiteId) -> int:
        if site not in self.given.sites:
            what = "a site of a secure aggregation is not in its cohort"
            raise AttemptFailed(what, summary=what, cause="site")
        return self.given.sites.index(site)

    def weight(self, places: Sequence[int]) -> int:
        return sum(self.given.keys[place].weight for place in places)

    def share(self, places: Sequence[int]) -> float:
        return self.weight(places) / self.weight(self.cohort.places)

    def tally(self, path: Path, survivors: Sequence[SiteId]) -> Tally:
        """Read the tally, which must be that of exactly these sites."""
        with _named(self):
            found = unpack(Tally, _small_file(path), PACKED_BYTES_MAX)
            places = sorted(map(self.place, survivors))
            if [*found.survivors] != places or len(found.figures) != self.figures.bytes:
                raise Malformed("the tally of a secure aggregation is not that of its survivors")
        return found


def _round_key(key: bytes) -> RoundKey | None:
    try:
        return unpack(RoundKey, key)
    except Malformed:
        return None


@contextlib.contextmanager
def _named(terms: _Terms) -> Iterator[None]:
    """Let other sites see what is wrong, and with whom; the texts of the library hold no data."""
    try:
        yield
    except Malformed as error:
        places = error.places if isinstance(error, SitesAtFault) else ()
        sites = ", ".join(terms.given.sites[place].hex()[:8] for place in places[:8])
        what = error.what + (f" (from {sites})" if sites else "")
        # What a site has sealed stays in the tally, so another attempt would end the same way.
        raise AttemptFailed(what, why=error.why, summary=what, cause="site" if places else "") from None


def _tally(terms: _Terms, envelopes: Sequence[tuple[SiteId, Path]]) -> bytes:
    places = [terms.place(site) for site, _ in envelopes]

    def read(index: int) -> Envelope:
        try:
            return unpack(Envelope, _small_file(envelopes[index][1]), PACKED_BYTES_MAX)
        except Malformed as error:
            raise UpdatesRejected(((index, error.what),)) from None

    wide = mode(len(read(index).wide) for index in range(len(places)))  # as ``_check_sizes``
    try:
        each = ((place, read(index)) for index, place in enumerate(places))
        return pack(tally_of(terms.cohort, each, terms.figures.bytes, wide))
    except SitesAtFault as error:
        rejected = tuple((places.index(place), error.what) for place in error.places)
        raise UpdatesRejected(rejected) from None


def _check_sizes(paths: Sequence[Path]) -> None:
    """Reject the files whose size differs from the most common size, which is right because most sites are honest."""
    sizes = [path.stat().st_size for path in paths]
    usual = mode(sizes)
    if odd := tuple((index, OTHER_SIZE) for index, size in enumerate(sizes) if size != usual):
        raise UpdatesRejected(odd)


def _small_file(path: Path) -> bytes:
    """Read as much as ``unpack`` needs to refuse a file that is too long."""
    with path.open("rb") as file:
        return file.read(min(path.stat().st_size, PACKED_BYTES_MAX + 1))
