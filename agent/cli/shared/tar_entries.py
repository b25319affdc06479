"""Checks the headers of tar archives. ``tarfile`` trusts their sizes, and may loop forever or fill the memory."""

import tarfile
from typing import Final

EXTENDED_BYTES_MAX: Final = 16 << 10
"""An extended header has a long name or a few attributes, and is read at once."""
MTIME_S_MAX: Final = 1 << 40
"""Some 30,000 years."""


class CheckedEntry(tarfile.TarInfo):
    """Pass this as ``tarinfo`` to ``tarfile.open``; a wrong header then raises ``tarfile.ReadError``."""

    def _proc_member(self, archive: tarfile.TarFile) -> tarfile.TarInfo:
        """The hook that ``tarfile`` offers to subclasses; it reads what belongs to this header."""
        if self.size < 0 or (not self.isreg() and self.size > EXTENDED_BYTES_MAX):
            raise tarfile.ReadError(f"{self.name!r:.80} has an impossible size")
        try:
            entry: tarfile.TarInfo = super()._proc_member(archive)  # type: ignore[misc]
        except (IndexError, OverflowError, RecursionError, ValueError, tarfile.HeaderError):
            # ``tarfile`` would take a HeaderError for the end of the archive.
            raise tarfile.ReadError(f"the header of {self.name!r:.80} is damaged") from None
        if entry.size < 0 or entry.issparse() or "\0" in entry.name or not 0 <= entry.mtime <= MTIME_S_MAX:
            raise tarfile.ReadError(f"{entry.name!r:.80} is a sparse file, or has an impossible name, size or time")
        return entry
