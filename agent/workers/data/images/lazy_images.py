"""The types of a table's columns: in memory, or images that are still in their files."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path

import torch

Column = torch.Tensor | list[str] | list[torch.Tensor]


class LazyImages(ABC):
    """A column of images that are still in their files."""

    __slots__ = ()
    outside: Sequence[Path]
    """The site's images that are reached through links out of the data set's folder."""

    @abstractmethod
    def pixels(self, row: int) -> torch.Tensor:
        """Return one image with the shape (channels, height, width)."""

    @abstractmethod
    def picture(self, row: int) -> object:
        """Return one image as a transform gets it."""

    @abstractmethod
    def column(self) -> Column:
        """Return all images."""

    @abstractmethod
    def take(self, rows: Sequence[int]) -> "LazyImages":
        """Return some of the images, still in their files."""

    @abstractmethod
    def sample(self, rows: Sequence[int], bytes_max: int) -> Column:
        """Return some images; an image with more than ``bytes_max`` keeps only every nth row and column of pixels."""
