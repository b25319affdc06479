"""Keeps the parsed manifests that were used last, since every read of a chunk needs one."""

import threading
from collections import OrderedDict
from typing import Final

from agent.foundation.ids import Digest
from agent.logic.distribution.manifest import MANIFEST_BYTES_MAX, Manifest
from agent.wire.limits import MODEL_FILES_MAX

MANIFESTS_CACHED_MAX: Final = 2 * MODEL_FILES_MAX
MANIFEST_BYTES_CACHED_MAX: Final = 2 * MANIFEST_BYTES_MAX
"""Those of two of the largest models."""


class ManifestCache:
    """Evicts the least recently used manifest. Thread-safe."""

    def __init__(self) -> None:
        self._manifests: OrderedDict[Digest, Manifest] = OrderedDict()
        self._bytes = 0
        self._lock = threading.Lock()

    def get(self, digest: Digest) -> Manifest | None:
        """Return the blob's manifest, if it is cached."""
        with self._lock:
            if (manifest := self._manifests.get(digest)) is not None:
                self._manifests.move_to_end(digest)
            return manifest

    def add(self, digest: Digest, manifest: Manifest) -> None:
        """Cache a manifest, and evict others until it fits."""
        with self._lock:
            self._remove(digest)
            self._manifests[digest] = manifest
            self._bytes += len(manifest.chunks.entries)
            while len(self._manifests) > MANIFESTS_CACHED_MAX or self._bytes > MANIFEST_BYTES_CACHED_MAX:
                self._remove(next(iter(self._manifests)))

    def discard(self, digest: Digest) -> None:
        """Forget the blob's manifest."""
        with self._lock:
            self._remove(digest)

    def _remove(self, digest: Digest) -> None:
        if (manifest := self._manifests.pop(digest, None)) is not None:
            self._bytes -= len(manifest.chunks.entries)
