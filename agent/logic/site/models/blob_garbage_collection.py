"""Decides with ``agent.logic.distribution.retention`` which blobs this site keeps, and removes the others."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache, partial
from typing import assert_never

from agent.foundation.errors import Malformed
from agent.foundation.ids import Digest, SiteId, short
from agent.foundation.state_machine_interface import Woke
from agent.logic.catalog.catalog import Catalog
from agent.logic.distribution.retention import (
    Blob,
    BlobRequested,
    BlobsListed,
    BlobUse,
    Collect,
    HolderAnswered,
    HoldersAsked,
    KeepBlob,
    ListBlobs,
    Remove,
    Retention,
    RetentionEvent,
    StorageFull,
    WithdrawBlob,
)
from agent.logic.federation.state.events import ForgetBlob
from agent.logic.site.jobs import SiteJobs
from agent.logic.site.models.model_and_blob_reconciliation import SiteBlobs
from agent.logic.site.site_events_and_effects import GatewayChanged, LogMessage, SiteEffect
from agent.wire.catalog_documents import ModelVersion, Release
from agent.wire.documents.shared_dataset import SharedDataset

References = dict[Digest, list[tuple[str, BlobUse]]]
PARTS_MAX = 10_000
"""Partly fetched blobs remembered; any beyond are found at the next start."""


class BlobRetention:
    """Removes blobs that this site need not keep."""

    def __init__(
        self,
        *,
        site_blobs: SiteBlobs,
        catalog: Catalog,
        site_jobs: SiteJobs,
        retention: Retention,
        parts: set[Digest],
        emit: Callable[[SiteEffect], None],
    ) -> None:
        """``parts``: blobs that are partly on disk."""
        self._site_blobs, self._catalog, self._site_jobs = site_blobs, catalog, site_jobs
        self._retention, self._parts, self._emit = retention, parts, emit
        self._withdrawn_label: tuple[str, ...] | None = None
        self._removed: list[Digest] = []
        self._released: set[Digest] = set()
        self.possible_shards: Mapping[str, frozenset[Digest]] = {}
        """See ``ShardsClaimed``."""

    # --- events ----------------------------------------------------------------------------------
    def make_room(self, now: float) -> None:
        """Free space when the quota is used up: remove blobs that are not needed here and that others hold."""
        self._step(StorageFull(), now)

    def collect(self, spared: frozenset[Digest], now: float) -> tuple[str, ...]:
        """Remove all blobs that nothing refers to, and unneeded partial ones; returns their digests in hex."""
        self._removed = []
        self._step(Collect(spared - self._released), now)
        return tuple(digest.hex() for digest in self._removed)

    def requested(self, digests: tuple[Digest, ...], now: float) -> None:
        """Another site asks for these blobs, so keep them longer."""
        for digest in digests:
            if digest in self._site_blobs.held:
                self._step(BlobRequested(digest), now)

    def stored(self, digest: Digest, now: float) -> None:
        """The blob is complete. One that is stored again stays as long as a new one, for its document may follow."""
        self._parts.discard(digest)
        self._released.discard(digest)
        self._step(BlobRequested(digest), now)

    def shards_released(self, digests: Iterable[Digest]) -> None:
        """No dataset has these blobs any more. Like the files of a retired model, they go as soon as room is needed."""
        self._released = self._site_blobs.held.intersection((*self._released, *digests))

    def fetch_failed(self, digest: Digest) -> None:
        """A fetch failed and may have left a partial blob."""
        if digest not in self._site_blobs.held and len(self._parts) < PARTS_MAX:
            self._parts.add(digest)

    def woke(self, now: float) -> None:
        """Check the blobs if that is due."""
        self._step(Woke(), now)

    def keep_unnamed_for(self, unnamed_s: float) -> None:
        """Change how long a blob stays that nothing refers to."""
        self._retention.unnamed_s = unnamed_s

    def wake_at(self) -> float:
        """When the next check is due."""
        return self._retention.wake_at()

    # --- references ------------------------------------------------------------------------------
    def references(self) -> References:
        """What refers to each blob, held or not: a text for a person, and what the blob is used for.

        Raises:
            Malformed: a job was decided by a newer version that this one cannot read, so any blob
                may be needed.
        """
        found = self._add_possible_shards(self.references_of_models_and_jobs())
        for digest, claim in (self._site_blobs.dataset_claims or {}).items():
            text = f"dataset {claim.owner}{', being pushed' if claim.residency is None else ''}"
            found.setdefault(digest, []).append((text, BlobUse.WANTED))
        return found

    def references_of_models_and_jobs(self) -> References:
        """As ``references``, without the shards of datasets, of which there may be a hundred thousand."""
        found: References = defaultdict(list, self._packages())
        items = self._site_blobs.site_models.items.values()
        served = {(item.version.name, item.version.version) for item in items}
        # This site may be the only one that still has a version which it has chosen for itself.
        kept = [
            model for model in self._site_blobs.rollouts.own.versions() if (model.name, model.version) not in served
        ]
        for version, stage in (*((item.version, item.stage) for item in items), *((model, "kept") for model in kept)):
            text = f"model {version.name}:{version.version}, {stage} here"
            for digest in version.blobs:
                found[digest].append((text, BlobUse.WANTED))
        versions = [model for model, _ in self._site_blobs.versions.published()]
        for version in (*versions, *self._catalog.of_kind(ModelVersion)):
            if (version.name, version.version) not in served:
                text, use = self._describe_unserved(version)
                for digest in version.blobs:
                    found[digest].append((text, use))
        for digest, text, use in (*self._list_spares(), *self._list_job_files()):
            found[digest].append((text, use))
        return found

    def _add_possible_shards(self, found: References) -> References:
        """Without its index, any blob that nothing else explains may be the last copy of a dataset's shard."""
        for title, digests in self.possible_shards.items():
            for digest in digests.difference(found, self._site_blobs.dataset_claims or ()):
                found[digest] = [(f"possibly dataset {title}, whose index is missing", BlobUse.WANTED)]
        return found

    def _describe_unserved(self, version: ModelVersion) -> tuple[str, BlobUse]:
        text, places = f"model {version.name}:{version.version}", self._site_blobs.file_places
        if self._is_retired(version):
            return f"{text}, retired", BlobUse.UNNAMED
        if self._site_blobs.held.isdisjoint(version.blobs) or not places.is_excluded_here(version):
            return text, BlobUse.NAMED
        if places.is_kept_within_residency(version):
            return f"{text}, outside its residency", BlobUse.UNNAMED
        # This may be the last copy: the model was pushed here, or its label names a group that is not defined yet.
        return f"{text}, outside its residency, kept until a site within it serves it", BlobUse.NAMED

    def _list_spares(self) -> Iterator[tuple[Digest, str, BlobUse]]:
        spares = self._site_blobs.spare_files
        for version in spares.list_kept():
            if self._site_blobs.file_places.is_excluded_here(version):
                continue
            for digest in version.blobs:
                use = BlobUse.WANTED if spares.is_fetching(digest) else BlobUse.NAMED
                yield digest, f"model {version.name}:{version.version}, a spare copy", use

    def _list_job_files(self) -> Iterator[tuple[Digest, str, BlobUse]]:
        for job, machine in self._site_jobs.machines.items():
            references = machine.references()
            exported = machine.value.exported if machine.value is not None else None
            for digest in references.needed:
                yield digest, f"job {job}", BlobUse.WANTED
            for digest in references.named:
                if digest != exported:  # listed as a model
                    yield digest, f"job {job}, ended", BlobUse.NAMED

    def _packages(self) -> References:
        """Packages of the agent, which sites fetch from each other."""
        return {
            Digest(build.manifest): [(f"Atoll {release.version} for {build.machine}", BlobUse.NAMED)]
            for release in self._catalog.of_kind(Release)
            for build in release.builds
        }

    def damaged(self) -> list[str]:
        """One sentence for each model or job whose blob is damaged on this disk and has not been fetched again yet.

        Leaves out models that are served here; they report it themselves.
        """
        items = self._site_blobs.site_models.items.values()
        served = {digest for item in items for digest in item.version.blobs}
        if not (missing := sorted(self._site_blobs.damaged_here - served)):
            return []
        names = self.references()
        return [
            f"the file of {text} is damaged on this site's disk, and no other site has sent it yet"
            for digest in missing
            for text, use in names.get(digest, ())[:1]
            if use is not BlobUse.UNNAMED
        ]

    def removal_at(self, digest: Digest) -> float:
        """When the blob will be removed; ``NEVER`` while something refers to it."""
        return self._retention.goes_at(digest)

    def _is_retired(self, version: ModelVersion) -> bool:
        known = self._catalog.model(version.name, version.version)
        return known is not None and known.is_retired

    def _blobs(self, now: float) -> dict[Digest, Blob]:
        if (names := self._read_references()) is None:
            return {}
        found: dict[Digest, Blob] = {}
        here = set(self._site_blobs.held)
        if (leaving := self._retention.withdrawn) is not None:
            here.add(leaving)
        spares = self._site_blobs.spare_files
        # One spare copy must not displace another.
        is_for_own_work = not spares.may_lack_room(now) or any(
            item.needs_fetch for item in self._site_blobs.site_models.items.values()
        )
        for digest in sorted(digest for digest in here | self._parts if not self._is_shard(digest)):
            uses = [use for _, use in names.get(digest, ())]
            use = max(uses, default=BlobUse.UNNAMED)
            is_retired = (bool(uses) or digest in self._released) and use is BlobUse.UNNAMED
            found[digest] = Blob(use, digest in here, is_retired, is_for_own_work and digest in spares.digests)
        return found

    def _read_references(self) -> References | None:
        """Return None while any blob may be needed."""
        if self._site_blobs.dataset_claims is None and self._catalog.of_kind(SharedDataset):
            return None
        try:
            return self._add_possible_shards(self.references_of_models_and_jobs())
        except Malformed:
            return None

    def _is_shard(self, digest: Digest) -> bool:
        """Whether the shard cache decides on the blob. It does not know of the parts that failed fetches leave."""
        blobs = self._site_blobs
        return digest in (blobs.dataset_claims or ()) and (digest not in self._parts or blobs.search.is_running(digest))

    # --- effects ---------------------------------------------------------------------------------
    def _step(self, event: RetentionEvent, now: float) -> None:
        read_references = cache(self._read_references)  # once for all shards of a dataset that was removed
        for effect in self._retention.step(event, now):
            match effect:
                case ListBlobs():
                    self._step(BlobsListed(self._blobs(now)), now)
                case Remove(digest, _) if self._is_wanted(digest, read_references()):  # since the check
                    self._restore(digest, now)
                case Remove(digest, why):
                    self._remove(digest, why, now)
                case WithdrawBlob(digest):
                    self._withdraw(digest, now)
                case KeepBlob(digest):
                    self._restore(digest, now)
                case _:
                    assert_never(effect)

    def _remove(self, digest: Digest, why: str, now: float) -> None:
        if digest not in self._parts:
            self._site_blobs.spare_files.removed(digest, now)
        self._parts.discard(digest)
        self._site_blobs.withdraw(digest)
        self._site_blobs.copy_repair.models_changed(now)
        self._removed.append(digest)
        self._emit(ForgetBlob(digest))
        self._emit(LogMessage(f"blob {short(digest)} is removed: {why}"))
        self._site_blobs.site_models.retry_soon(now)

    def _is_wanted(self, digest: Digest, names: References | None) -> bool:
        if names is None or self._is_shard(digest):
            return True
        return any(use is BlobUse.WANTED for _, use in names.get(digest, ()))

    def _withdraw(self, digest: Digest, now: float) -> None:
        self._withdrawn_label = self._site_blobs.withdraw(digest)
        self._emit(GatewayChanged())
        leads = self._site_blobs.leads.of_blob(digest, self._withdrawn_label or ())
        asked = self._site_blobs.search.likely_holders(leads)
        self._step(HoldersAsked(digest, frozenset(asked)), now)
        for site in asked:
            self._site_blobs.search.ask_if_held(site, digest, partial(self._answered, digest, site))

    def _answered(self, digest: Digest, site: SiteId, now: float, *, is_held: bool) -> None:
        self._step(HolderAnswered(digest, site, is_held), now)

    def _restore(self, digest: Digest, now: float) -> None:
        if digest not in self._parts:
            if self._withdrawn_label is not None:
                self._site_blobs.labels.setdefault(digest, self._withdrawn_label)
            self._site_blobs.stored(digest, now)
