"""What ``table.dataset()`` returns: the images with their labels or boxes, decoded when they are asked for."""

import sys
from collections.abc import Callable
from typing import Any

from PIL import Image
from torch import Tensor
from torch.utils.data import Dataset

from agent.workers.data.errors import DatasetUnreadable
from agent.workers.data.images.image_files import for_transforms, pixels_of
from agent.workers.data.images.lazy_images import LazyImages
from agent.workers.data.loading_threads import loaded_ahead

STAND_INS_MAX = 10
"""Rows that are tried for a file that was deleted or damaged while the job runs. If all fail, the disk is gone."""


class ImageDataset(Dataset[Any]):
    """Gives samples as torchvision's ``ImageFolder`` does, or with boxes as its detection models take them."""

    def __init__(
        self,
        images: LazyImages | Tensor | list[Tensor],
        count: int,
        targets: list[int] | list[dict[str, Tensor]] | None,
        transform: Callable[..., Any] | None,
    ) -> None:
        """``targets``: for each image its class, or its ``boxes`` and ``labels``; None: a sample is only the image."""
        self._images, self._count = images, count
        self.targets, self.transform = targets, transform
        self._warned: set[int] = set()

    def __len__(self) -> int:
        """Return the number of images."""
        return self._count

    def __getitem__(self, index: int) -> Any:
        """Return a sample.

        Raises:
            DatasetUnreadable: neither its file nor those after it can be read any more.
        """
        return self._sample(*self._readable(range(self._count)[index]))

    def batch(self, indices: list[int]) -> list[Any]:
        """Return a batch's samples. Spare threads only decode, so the transform draws its random numbers in order."""
        rows = [range(self._count)[index] for index in indices]
        threads = len(rows) - 1 if isinstance(self._images, LazyImages) and rows else 0
        return [self._sample(row, image) for row, image in loaded_ahead(self._readable, rows, threads)]

    def _sample(self, row: int, image: Any) -> Any:
        target = None if self.targets is None else self.targets[row]
        if isinstance(target, dict):
            target = {name: tensor.clone() for name, tensor in target.items()}  # transforms change them
            if self.transform is not None:
                image, target = self.transform(image, _for_torchvision(target, image))
        elif self.transform is not None:
            image = self.transform(image)
        image = pixels_of(image) if isinstance(image, Image.Image) else image
        return image if self.targets is None else (image, target)

    def _readable(self, row: int, tries: int = STAND_INS_MAX) -> tuple[int, Any]:
        """Return the row and its image, or else the next readable row, because the number of samples is fixed."""
        images = self._images
        if not isinstance(images, LazyImages):
            return row, images[row] if self.transform is None else for_transforms(images[row])
        try:
            return row, images.pixels(row) if self.transform is None else images.picture(row)
        except DatasetUnreadable as error:
            if not tries:
                raise
            if row not in self._warned:
                self._warned.add(row)
                print(f"warning: {error.what}: {error.why}; the next image takes its place")  # noqa: T201 - into the job's log
        return self._readable((row + 1) % self._count, tries - 1)


def _for_torchvision(target: dict[str, Tensor], image: Any) -> dict[str, Tensor]:
    """Mark the boxes if the code uses torchvision, whose transforms would move the image and leave plain tensors."""
    if (kinds := sys.modules.get("torchvision.tv_tensors")) is None:
        return target
    size = image.size[::-1] if isinstance(image, Image.Image) else tuple(image.shape[-2:])
    return target | {"boxes": kinds.BoundingBoxes(target["boxes"], format="XYXY", canvas_size=size)}
