"""Labels, fetches and removes the blobs of shared datasets, as ``agent.daemon.datasets`` asks."""

from collections.abc import Callable, Container
from functools import partial

from agent.foundation.errors import Malformed
from agent.foundation.ids import Digest
from agent.logic.site.models.blob_garbage_collection import BlobRetention
from agent.logic.site.models.blob_search import LocationHints
from agent.logic.site.models.model_and_blob_reconciliation import SiteBlobs
from agent.logic.site.site_events_and_effects import GatewayChanged, ShardsClaimed, ShardsPlanned, SiteEffect


class DatasetBlobs:
    """The part of a site's machine that its shard cache works through."""

    def __init__(self, site_blobs: SiteBlobs, retention: BlobRetention, emit: Callable[[SiteEffect], None]) -> None:
        """Set ``on_fetched`` and ``on_full`` to be told; they must not step the site."""
        self._site_blobs, self._retention, self._emit = site_blobs, retention, emit
        self._labels: dict[Digest, tuple[str, ...]] = {}
        self._sought: set[Digest] = set()
        self.on_fetched: Callable[[Digest, str], None] = lambda *_: None
        """Gets the reason of a failure, or an empty text."""
        self.on_full: Callable[[], None] = lambda: None

    def claim(self, event: ShardsClaimed) -> None:
        """Offer the claimed blobs within their residency, and no longer offer those that are not claimed any more.

        The files of models and jobs keep their labels, or naming one as a shard would open it up.
        """
        site_blobs, before = self._site_blobs, self._labels
        try:
            foreign: Container[Digest] = self._retention.references_of_models_and_jobs()
        except Malformed:
            foreign = site_blobs.labels.keys() - before.keys()
        self._retention.shards_released((site_blobs.dataset_claims or {}).keys() - event.claims.keys())
        site_blobs.dataset_claims, self._retention.possible_shards = event.claims, event.possible_shards
        self._labels = {
            digest: claim.residency
            for digest, claim in event.claims.items()
            if claim.residency is not None and digest not in foreign
        }
        for digest in before.keys() - self._labels.keys():
            if digest not in foreign:
                site_blobs.labels.pop(digest, None)
        for digest in self._labels.keys() & (site_blobs.held | self._sought):
            self._label(digest)
        self._emit(GatewayChanged())

    def carry_out(self, event: ShardsPlanned, now: float) -> None:
        """Delete and fetch shards."""
        site_blobs = self._site_blobs
        for digest in event.evict:
            site_blobs.forget(digest, is_evicted=True)
        for wanted in event.fetch:
            must_pause = partial(site_blobs.site_models.must_pause, wanted.digest)
            if must_pause(now):
                self.on_fetched(wanted.digest, "this metered site waits for its hours for transfers")
                continue
            self._sought.add(wanted.digest)
            self._label(wanted.digest)
            leads = LocationHints(wanted.residency, wanted.holders, guesses=partial(tuple, wanted.peers))
            site_blobs.search.find(wanted.digest, leads, wanted.bytes_max, must_pause)
        self._emit(GatewayChanged())

    def stored(self, digest: Digest) -> None:
        """A blob is complete."""
        self._label(digest)
        self.fetch_ended(digest, "")

    def fetch_ended(self, digest: Digest, reason: str) -> None:
        """The search for a blob has ended."""
        if digest in self._sought:
            self._sought.remove(digest)
            self.on_fetched(digest, reason)

    def _label(self, digest: Digest) -> None:
        labels = self._site_blobs.labels
        if digest in self._labels and labels.readers(digest) is None:
            labels[digest] = self._labels[digest]
