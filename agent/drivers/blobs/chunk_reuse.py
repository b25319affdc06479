"""Finds a blob's chunks in other local blobs, so that a new version of a model is only fetched in part.

Chunks are compared by hash. They start at fixed offsets, so only data at the same offset modulo the chunk size
is found: weights that training did not change, in files of the same layout.
"""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

from agent.drivers.system.directory_fsync_and_listing import blobs_in
from agent.foundation.errors import AtollError
from agent.foundation.ids import Digest
from agent.logic.distribution.manifest import Manifest, parse

BLOBS_SEARCHED_MAX = 256
MANIFEST_BYTES_READ_MAX = 32 << 20
"""Limit for all manifests together: half a second of hashing and decoding."""


def shared_chunks(
    folder: Path, read_manifest: Callable[[Digest], bytes], manifest: Manifest, held: set[int]
) -> Iterator[tuple[int, bytes]]:
    """Yield chunks that are missing in ``held`` and exist in complete blobs in ``folder``, newest first.

    Each chunk is read once for all its indices. The data is not verified; the caller does that when storing it.
    """
    missing: dict[bytes, list[int]] = {}
    for index, chunk in enumerate(manifest.chunks):
        if index not in held:
            missing.setdefault(chunk, []).append(index)
    bytes_read = 0
    for other in _newest(folder):
        if not missing or bytes_read > MANIFEST_BYTES_READ_MAX:
            return
        try:
            encoded = read_manifest(other)
            bytes_read += len(encoded)
            yield from _common(folder / other.hex(), parse(other, encoded), missing)
        except (AtollError, OSError):
            continue  # damaged or removed: only an optimization


def _common(path: Path, known: Manifest, missing: dict[bytes, list[int]]) -> Iterator[tuple[int, bytes]]:
    indices = [index for index, chunk in enumerate(known.chunks) if chunk in missing]
    if not indices:
        return
    with path.open("rb", buffering=0) as stream:
        for index in indices:
            places = missing.pop(known.chunks[index], [])
            data = os.pread(stream.fileno(), known.length(index), known.offset(index))
            yield from ((place, data) for place in places)


def _newest(folder: Path) -> list[Digest]:
    found = sorted(((status.st_mtime, digest) for digest, status in blobs_in(folder)), reverse=True)
    return [digest for _, digest in found[:BLOBS_SEARCHED_MAX]]
