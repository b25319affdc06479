"""Recognises the layouts that tools give a folder of samples.

These are the division into training and validation, and boxes in the formats of YOLO and COCO.
"""

import mmap
import re
from collections.abc import Collection, Sequence
from itertools import islice
from pathlib import Path

from agent.foundation.text_file_encoding import HEAD_BYTES, encoding_of

TRAIN, VAL, TEST = "train", "val", "test"
_SPLIT = re.compile(
    r"(?<![a-z])(?:(?P<train>train(?:ing)?)|(?P<val>val(?:id(?:ation)?)?)|(?P<test>test(?:ing)?))\d*(?![a-z])"
)
_BOX = re.compile(r"\s*\d+(?:\.0*)?(?:[ \t]+-?[\d.]+(?:e[-+]?\d+)?){4}", re.IGNORECASE)
_COCO_KEYS = (b'"images"', b'"annotations"', b'"categories"', b'"bbox"')
FILES_LOOKED_AT = 100
"""A folder may have a text or JSON file of another kind beside each of a million images."""
BOX_BYTES = 1024
"""Enough for the first five numbers of a file, also in UTF-32."""


def split_named(name: str) -> str:
    """Return ``TRAIN``, ``VAL`` or ``TEST`` for names such as ``valid`` and ``train2017``; else an empty text."""
    found = _SPLIT.fullmatch(name.lower())
    return (found and found.lastgroup) or ""


def split_within(names: Sequence[str]) -> str:
    """As ``split_named``, for the first of the names that contains such a word, as ``instances_val2017`` does."""
    found = _SPLIT.search("/".join(names).lower())
    return (found and found.lastgroup) or ""


def yolo_file_of(image: Path, files: Collection[Path]) -> Path | None:
    """Return the file with an image's boxes: in ``labels`` instead of the last folder ``images``, or else beside it."""
    beside = image.with_suffix(".txt")
    above, found, below = f"/{beside}".rpartition("/images/")
    if found and (apart := Path(f"{above}/labels/{below}"[1:])) in files:
        return apart
    return beside if beside in files else None


def is_yolo(folder: Path, files: Sequence[Path], images: Sequence[Path]) -> bool:
    """Whether some of the images have a file of boxes; the paths are relative to ``folder``."""
    texts = {file for file in files if file.suffix == ".txt"}
    found = (yolo_file_of(image, texts) for image in (images if texts else ()))
    filled = (folder / path for path in found if path and (folder / path).stat().st_size)
    return any(map(_begins_with_box, islice(filled, FILES_LOOKED_AT)))


def _begins_with_box(path: Path) -> bool:
    with path.open("rb") as file:
        head = file.read(BOX_BYTES)
    return _BOX.match(head.decode(encoding_of(head[:HEAD_BYTES]), "ignore")) is not None


def coco_files(folder: Path, files: Sequence[Path]) -> list[Path]:
    """Return the files with COCO's boxes; beside ``instances_*``, the others describe the same images again."""
    named = (file for file in files if file.suffix.lower() == ".json")
    highest = sorted(named, key=lambda path: len(path.parts))[:FILES_LOOKED_AT]
    found = [file for file in highest if _has_coco_keys(folder / file)]
    # A file that is cut off lacks keys. Its name shows what it is, so that the reader can refuse it.
    alike = {_SPLIT.sub("", str(file).lower()) for file in found}
    found += [
        file
        for file in highest
        if file not in found and split_within(file.parts) in (TRAIN, VAL) and _SPLIT.sub("", str(file).lower()) in alike
    ]
    return [file for file in found if file.name.startswith("instances")] or found


def _has_coco_keys(path: Path) -> bool:
    if not path.stat().st_size:
        return False
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return all(content.find(key) >= 0 for key in _COCO_KEYS)
