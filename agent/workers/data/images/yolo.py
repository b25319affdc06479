"""Reads the boxes of a folder in YOLO's layout, with the rules of ultralytics.

Each image has a text file with a line for each box: its class's number, then centre, width and height as shares of the
upright image. Polygons become the boxes around them. An image without a file has no boxes.

Source: https://docs.ultralytics.com/datasets/detect, and ``verify_image_label`` in ``ultralytics/data/utils.py``.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Any

import numpy as np
import yaml
from numpy.typing import NDArray

from agent.drivers.datasets.folder_layouts import TEST, TRAIN, VAL, split_within, yolo_file_of
from agent.foundation.text_file_encoding import decode_text
from agent.workers.data.errors import DatasetUnreadable
from agent.workers.data.images.folder_samples import Listing, Sample

BOX_NUMBERS, POLYGON_NUMBERS_MIN = 5, 7
"""The numbers on a line, including the class."""
SLACK = 0.01
"""How far a coordinate may be outside the image."""


def read_yolo(folder: Path, files: Sequence[Path], images: Sequence[Path]) -> Listing:
    """Return the images with their boxes; ``files`` and ``images`` are relative to ``folder``.

    Raises:
        DatasetUnreadable: the YAML file is damaged or does not fit the folder.
    """
    known = set(files)
    described, settings = _settings(folder, files)
    names = _names(folder, files, settings)
    box_files = {image: yolo_file_of(image, known) for image in images}
    if described is not None and settings.get(TRAIN):
        splits = _splits(folder, described, settings, known, images)
    else:  # other folders may hold the same images with the boxes drawn in
        used = {image.parent for image, file in box_files.items() if file}
        chosen = (path for path in images if path.parent in used or "images" in path.parent.parts)
        splits = {image: split_within(image.parent.parts) for image in chosen}
    found = Listing()
    for image in filter(splits.__contains__, images):
        file = box_files[image]
        try:
            text = "" if file is None else _text(folder / file)
            rows = _rows(text, len(names), has_keypoints="kpt_shape" in settings)
        except (OSError, ValueError, DatasetUnreadable) as error:
            found.skipped.append(f"{file}: {getattr(error, 'why', error)}")
            continue
        classes = tuple(names[int(number)] if names else str(int(number)) for number in rows[:, 0])
        corners = np.hstack([rows[:, 1:3] - rows[:, 3:] / 2, rows[:, 1:3] + rows[:, 3:] / 2])
        found.samples.append(Sample(image, splits[image], classes, boxes=corners, is_relative=True))
    return found


def _rows(text: str, classes: int, *, has_keypoints: bool) -> NDArray[np.float64]:
    """Return class, centre and size of each box that has an area, once; ``classes``: their number, 0 if unknown.

    Raises:
        ValueError: a line is no box.
    """
    rows: dict[tuple[float, ...], None] = {}
    for number, line in enumerate(text.split("\n"), start=1):
        if not line.strip():
            continue
        try:
            row = _row([float(word) for word in line.split()], has_keypoints=has_keypoints)
        except ValueError:
            raise ValueError(f"line {number} is not a class and four numbers") from None
        if not all(-SLACK <= coordinate <= 1 + SLACK for coordinate in row[1:]):
            raise ValueError(f"line {number} has coordinates that are not from 0 to 1")
        if not (row[0].is_integer() and 0 <= row[0] < (classes or np.inf)):
            raise ValueError(f"line {number} has a class that the dataset does not name")
        if min(row[3:]) > 0:
            rows[row] = None
    return np.array([*rows], np.float64).reshape(-1, BOX_NUMBERS)


def _row(numbers: Sequence[float], *, has_keypoints: bool) -> tuple[float, ...]:
    if len(numbers) >= POLYGON_NUMBERS_MIN and not has_keypoints:
        points = np.reshape(numbers[1:], (-1, 2))
        low, high = points.min(0), points.max(0)
        return numbers[0], *((low + high) / 2).tolist(), *(high - low).tolist()
    kind, x, y, width, height = numbers[:BOX_NUMBERS] if has_keypoints else numbers
    return kind, x, y, width, height


def _settings(folder: Path, files: Sequence[Path]) -> tuple[Path | None, Mapping[str, Any]]:
    """Return the YAML file at the top of the folder that describes the data, and its content."""
    found = {}
    for file in files:
        if len(file.parts) == 1 and file.suffix.lower() in (".yaml", ".yml"):
            text = _text(folder / file)
            try:
                content = yaml.safe_load(text)
            except Exception as error:  # noqa: BLE001 - PyYAML passes on whatever int(), date() and others raise
                raise _bad(folder / file, " ".join(str(error).split()), "correct it") from None
            if isinstance(content, dict) and {"names", "nc"} & {*content}:
                found[file] = content
    if len(found) > 1:
        names = " and ".join(map(str, found))
        raise _bad(folder, f"both {names} describe it", "keep one of them in the directory")
    return next(iter(found.items()), (None, {}))


def _names(folder: Path, files: Sequence[Path], settings: Mapping[str, Any]) -> Sequence[str]:
    """Return the classes in the order of their numbers; none if the folder does not name them."""
    match settings.get("names"):
        case list() as names:
            return _texts(folder, names)
        case dict() as names if {*_texts(folder, names)} == {*map(str, range(len(names)))}:
            return _texts(folder, [names[key] for key in sorted(names, key=int)])
        case None:
            # As Darknet, labelImg and Label Studio write them.
            lists = (file for file in files if file.name == "classes.txt" or file.suffix == ".names")
            found = {tuple(map(str.strip, _text(folder / path).strip().split("\n"))) for path in lists}
            if len(found) <= 1:
                return next(iter(found), ())
            why = "its files of class names differ"
        case _:
            why = "names in its YAML file is neither a list nor numbered from 0"
    raise _bad(folder, why, "list the classes as names in data.yaml")


def _splits(
    folder: Path, described: Path, settings: Mapping[str, Any], files: Collection[Path], images: Sequence[Path]
) -> dict[Path, str]:
    """Return the split of each image that the YAML file names; an image that is trained on is never held out."""
    below: dict[Path, list[Path]] = {}
    for image in images:
        for place in (image, *image.parents):
            below.setdefault(place, []).append(image)
    splits: dict[Path, str] = {}
    for split in (TRAIN, VAL, TEST):
        given = settings.get(split) or (settings.get("validation") if split == VAL else None) or []
        for entry in _texts(folder, given if isinstance(given, list) else [given]):
            listed = next((path for path in _places(entry) if path in files), None)
            lines = [entry] if listed is None else _text(folder / listed).split("\n")
            for line in filter(None, map(str.strip, lines)):
                for image in next((below[path] for path in _places(line) if path in below), ()):
                    splits.setdefault(image, split)
        if not splits:
            why = f"the directory has no images at {settings[TRAIN]}"
            raise _bad(folder / described, why, "correct train, as a path from this directory")
    return splits


def _texts(folder: Path, values: Collection[object]) -> list[str]:
    """Return classes or paths of the YAML file as text. With aliases, a short nested list would become gigabytes."""
    if not any(isinstance(entry, list | tuple | dict | set) for entry in values):
        with suppress(ValueError):  # a number of thousands of digits
            return [str(entry) for entry in values]
    raise _bad(folder, "a class or path in its YAML file is not text", "put it in quotes")


def _places(written: str) -> Iterator[Path]:
    """Yield a path and then ever shorter ends of it, because it may be from the machine that made the data set."""
    parts = PurePosixPath(written.replace("\\", "/")).parts
    return (Path(*parts[at:]) for at in range(max(1, len(parts))))


def _text(path: Path) -> str:
    return decode_text(path.read_bytes(), path, DatasetUnreadable)


def _bad(path: Path, why: str, mend: str) -> DatasetUnreadable:
    return DatasetUnreadable(f"cannot read {path}", why=why, mend=mend)
