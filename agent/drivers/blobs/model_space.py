"""Checks that all files of a model fit on the disk, before the first byte of any of them is fetched.

Without that, each of a model's 30 files would find room for itself, and the last would fail hours later. Two models
that fit only one at a time would both stop halfway.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress

from agent.drivers.blobs.file_writing import BlobFiles, name_of
from agent.foundation.ids import Digest

_BLOCK_BYTES = 512


class ModelSpace:
    """The disk space that is promised to the models which are being fetched."""

    def __init__(self, files: BlobFiles, is_fetching: Callable[[Digest], bool]) -> None:
        self._files, self._is_fetching = files, is_fetching
        self._promised: dict[tuple[Digest, ...], int] = {}
        """The size of each model, by its files. It counts while one of them is being fetched."""

    def promise(self, digests: tuple[Digest, ...], total_bytes: int) -> None:
        """Promise a model the space that it still needs. Start a fetch of one of its files next.

        Raises:
            DiskFull, StoreFault: the disk or the quota has too little; the text says how much is needed.
        """
        self._promised = {files: size for files, size in self._promised.items() if any(map(self._is_fetching, files))}
        if digests in self._promised:
            return
        # Versions that share files would count those twice. Each file is still checked when its fetch begins.
        others = [(files, size) for files, size in self._promised.items() if set(files).isdisjoint(digests)]
        promised_bytes = sum(max(0, size - self._count_stored(files)) for files, size in others)
        self._files.make_folders()
        self._files.room.require_quota(total_bytes, map(name_of, digests))
        self._files.room.require_free(max(0, total_bytes - self._count_stored(digests)), promised_bytes)
        self._promised[digests] = total_bytes

    def _count_stored(self, digests: Iterable[Digest]) -> int:
        stored_bytes = 0
        for name in map(name_of, digests):
            with suppress(FileNotFoundError):
                stored_bytes += (self._files.data / name).stat().st_size
                continue
            with suppress(FileNotFoundError):
                status = (self._files.partial / name).stat()
                stored_bytes += min(status.st_size, status.st_blocks * _BLOCK_BYTES)
        return stored_bytes
