"""Puts blobs into a backup, and brings them back. Both stream, whatever the size."""

import asyncio
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

from agent.drivers.blobs.blob_store import BlobStore
from agent.features.backups.cli.backup_file import BLOBS
from agent.foundation.errors import Corruption, NotFound, StoreFault
from agent.foundation.ids import Digest
from agent.foundation.state_entries import StateFolder


def open_blobs(blobs_dir: Path, digests: Iterable[Digest], damaged: list[Digest]) -> Iterator[tuple[str, BinaryIO]]:
    """Yield each intact blob with its name in the archive, and add the others to ``damaged``."""
    store = BlobStore(blobs_dir)
    for digest in digests:
        try:
            path = store.path(digest)
            for index in range(len(store.fresh_manifest(digest).chunks)):
                store.read_chunk(digest, index)
            file = path.open("rb")
        except (Corruption, NotFound, StoreFault, OSError) as error:
            if isinstance(error, Corruption) or store.is_held(digest):  # otherwise the site has no more use for it
                damaged.append(digest)
            continue
        with file:
            yield BLOBS + digest.hex(), file


def restore_blobs(unpacked: Path, blobs_dir: Path) -> int:
    """Move the blobs of an unpacked backup into the store, where they also repair damaged ones; return their number."""
    store = BlobStore(blobs_dir, reserve_bytes=0)
    paths = sorted((unpacked / StateFolder.BLOBS).glob("*"))

    async def move_all() -> None:
        for path in paths:
            await store.move_file(path)

    asyncio.run(move_all())
    return len(paths)
