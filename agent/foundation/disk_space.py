"""How much disk space stays free, when operators are warned that it runs low, and how sizes are shown."""

from typing import Final

RESERVE_BYTES: Final = 64 << 20
"""Stays free for the database and logs, whatever else is written."""
FREE_BYTES_MIN: Final = 1 << 30
"""Room for a model and a round's parameters; with less, fetches fail."""
FREE_SHARE_MIN: Final = 0.1
FREE_BYTES_ENOUGH: Final = 20 << 30
"""This much is enough, however large the disk is."""
DISK_IS_FULL: Final = "the disk is full"
QUOTA_IS_USED: Final = "the quota for blobs is used up"
"""The beginnings of the errors of a blob that finds no room."""


def fills_up(free: int, total: int) -> bool:
    """Whether an operator should look after a disk with so many free bytes."""
    return free < max(FREE_BYTES_MIN, min(FREE_SHARE_MIN * total, FREE_BYTES_ENOUGH))


def format_bytes(count: float) -> str:
    """A number of bytes in its largest fitting binary unit."""
    for unit in ("B", "KiB", "MiB"):
        if count < 1024:  # noqa: PLR2004 - binary units
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.1f} GiB"
