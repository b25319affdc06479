"""What a folder's layout says about each of its files."""

from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
from numpy.typing import NDArray


@dataclass(frozen=True, slots=True)
class Sample:
    """A file that becomes a row."""

    file: Path
    """Relative to the data set's folder."""
    split: str = ""
    """See ``agent.drivers.datasets.folder_layouts.split_named``."""
    classes: tuple[str, ...] = ()
    """Its label, or that of each box."""
    group: str = ""
    """The subfolder below that of its class."""
    boxes: NDArray[np.float64] | None = None
    """Left, top, right and bottom of each."""
    is_relative: bool = False
    """The boxes are shares of the image's size, not pixels."""
    size: tuple[int, int] | None = None
    """Width and height of the image on which the boxes were drawn, if that is known."""
    pair: str = ""
    """What an image and its mask have in common."""


@dataclass(slots=True)
class Listing:
    """The samples of a folder."""

    samples: list[Sample] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)
    """For each damaged file, its name and what is wrong."""
