"""Reads the boxes of a folder with COCO's JSON files.

A box is left, top, width and height in pixels. Crowds and boxes without an area are left out, as by the training
scripts of torchvision.

Source: https://cocodataset.org/#format-data
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any

import numpy as np

from agent.drivers.datasets.folder_layouts import coco_files, split_within
from agent.foundation.text_file_encoding import decode_text
from agent.workers.data.errors import DatasetUnreadable
from agent.workers.data.images.folder_samples import Listing, Sample

_UNUSED = ("segmentation", "keypoints")
"""Keys that are not needed, and that take most of a file's memory."""


def read_coco(folder: Path, files: Sequence[Path], images: Sequence[Path]) -> Listing:
    """Return the images that the JSON files name, with their boxes; the paths are relative to ``folder``.

    Raises:
        DatasetUnreadable: a JSON file is damaged, or it is not clear which image it means.
    """
    named: dict[str, list[Path]] = {}
    for image in images:
        named.setdefault(image.name, []).append(image)
    found, sources = Listing(), dict[Path, Path]()
    for file in coco_files(folder, files):
        try:
            text = decode_text((folder / file).read_bytes(), folder / file, DatasetUnreadable)
            content = json.loads(text, object_hook=_without_unused)
            samples = list(_samples(content, file, named, found.skipped))
        except (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError) as error:
            raise DatasetUnreadable(
                f"cannot read {folder / file}",
                why=f"it lacks {error}" if isinstance(error, KeyError) else str(error),
                mend="export it again in COCO's format for detection",
            ) from None
        for sample in samples:
            if sample.file in sources:
                raise DatasetUnreadable(
                    f"cannot read {folder / file}",
                    why=f"{sample.file} is in {sources[sample.file]} already",
                    mend="keep one description of each image in the directory",
                )
            sources[sample.file] = file
        found.samples += samples
    found.samples.sort(key=lambda entry: entry.file.parts)
    return found


def _without_unused(entry: dict[str, Any]) -> dict[str, Any]:
    for key in _UNUSED:
        entry.pop(key, None)
    return entry


def _samples(
    content: Mapping[str, Any], file: Path, named: Mapping[str, Sequence[Path]], skipped: list[str]
) -> Iterator[Sample]:
    # Some tools write numbers as texts.
    classes = {str(category["id"]): str(category["name"]) for category in content["categories"]}
    drawn: dict[str, list[Any]] = {}
    for annotation in content["annotations"]:
        if not int(annotation.get("iscrowd") or 0):
            drawn.setdefault(str(annotation["image_id"]), []).append(annotation)
    split = split_within((file.stem, *file.parent.parts))
    for entry in content["images"]:
        if (image := _image(entry["file_name"], file, split, named)) is None:
            skipped.append(f"{entry['file_name']}: {file} names it, and it is missing")
            continue
        own = drawn.get(str(entry["id"]), [])
        try:
            boxes = np.asarray_chkfinite([annotation["bbox"] for annotation in own], float).reshape(len(own), 4)
            names = np.array([classes[str(annotation["category_id"])] for annotation in own], object)
        except (KeyError, ValueError, TypeError):
            skipped.append(f"{image}: in {file}, a box lacks its four numbers or its category")
            continue
        is_kept = (boxes[:, 2:] > 0).all(1)
        boxes[:, 2:] += boxes[:, :2]
        size = int(entry.get("width") or 0), int(entry.get("height") or 0)
        yield Sample(
            image,
            split or split_within(image.parent.parts),
            tuple(names[is_kept]),
            boxes=boxes[is_kept],
            size=size if all(size) else None,
        )


def _image(written: str, file: Path, split: str, named: Mapping[str, Sequence[Path]]) -> Path | None:
    """Find an image; COCO does not say to which folder its name is relative.

    Raises:
        DatasetUnreadable: several fit equally well.
    """
    parts = PurePosixPath(written.replace("\\", "/")).parts

    def fit(image: Path) -> tuple[int, bool, bool]:
        pairs = zip(reversed(parts), reversed(image.parts), strict=False)
        is_beside = image.is_relative_to(file.parent)
        return sum(a == b for a, b in pairs), split_within(image.parent.parts) == split, is_beside

    found = sorted(named.get(parts[-1], ()) if parts else (), key=fit, reverse=True)
    if len(found) > 1 and fit(found[0]) == fit(found[1]):
        raise DatasetUnreadable(
            f"cannot read {file}",
            why=f"its image {written!r} may be {found[0]} or {found[1]}",
            mend="write the path from the dataset's directory as file_name, or remove one of them",
        )
    return found[0] if found else None
