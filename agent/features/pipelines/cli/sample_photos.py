"""Finds the photos on which a push tries ``--reduced-decoding``."""

from pathlib import Path
from typing import Final

from agent.foundation.errors import UsageError

PHOTOS_MAX: Final = 100
"""Each runs through the model twice, which takes a detector several seconds."""


def trial_photos(path: Path) -> list[Path]:
    """Return the file, or JPEG files from all parts of a folder.

    Raises:
        UsageError: there is none.
    """
    if path.is_file():
        return [path]
    photos = sorted(file for file in path.rglob("[!.]*") if file.suffix.lower() in (".jpg", ".jpeg") and file.is_file())
    if not photos:
        raise UsageError(
            f"there is no JPEG file at {path}",
            why="--reduced-decoding is tried on your photos, to tell you which predictions it changes",
            mend="give a directory with photos like those that the model will get",
        )
    count = min(len(photos), PHOTOS_MAX)
    return [photos[at * len(photos) // count] for at in range(count)]
