"""Writes the labelled samples in a layout that jobs read: COCO, a folder for each class, or JSON Lines.

Pictures are hard links, so they take no further space. Nothing is touched unless it has changed, because standing
jobs watch the files.
"""

import os
import shutil
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Final

import orjson

from agent.drivers.system.state_files import replace_file
from agent.features.learning.drivers.sample_store import Sample, SampleStore
from agent.logic.bundles.column_kinds import column_name
from agent.wire.internal.collected_data import LABELLED, PICTURES_PERSONS

ANNOTATIONS: Final = "annotations.json"
ORIGINS: Final = "labelled.origins"
"""Says for each line of a table where it came from, so that the operator can find a bad label."""
DRAFT: Final = "labelled.new"


def write_labelled(
    store: SampleStore, samples: Iterator[Sample], label_column: str, person: str, *, may_remove: bool
) -> bool:
    """Bring the labelled data up to date. Returns False, and changes nothing, if that needs ``may_remove``."""
    path, draft = store.folder / LABELLED, store.folder / DRAFT
    draft.unlink(missing_ok=True)
    first = next(samples, None)
    if path.exists() and (first is None or bool(first.file) != path.is_dir()):
        if not may_remove:
            return False
        (store.folder / ORIGINS).unlink(missing_ok=True)
        (shutil.rmtree if path.is_dir() else os.unlink)(path)
    if first is None:
        return True
    if first.file:
        return _write_pictures(store, [first, *samples], path, draft, person, may_remove=may_remove)
    lines, origins, spelt = [], [], cache(column_name)  # versions may spell one column in different ways
    for sample in chain([first], samples):
        keys = [(person, key) for key in sample.persons(person)] if person else []
        cells = (*(sample.cells or {}).items(), *keys, (label_column, sample.label))
        lines.append(orjson.dumps({spelt(name): cell for name, cell in cells}) + b"\n")
        origin = f"request {sample.request}" + f", row {sample.row}" * (sample.rows > 1)
        origins.append(orjson.dumps(origin if sample.request and not sample.source else f"sample {sample.id}") + b"\n")
    is_written = _write_lines(lines, path, draft, may_remove=may_remove)
    return is_written and _write_lines(origins, store.folder / ORIGINS, draft, may_remove=True)


def _write_lines(lines: Iterable[bytes], path: Path, draft: Path, *, may_remove: bool) -> bool:
    """Append if possible: a trainer's sandbox can open only the very file that was there when it started."""
    content, before = b"".join(lines), path.read_bytes() if path.exists() else b""
    if content.startswith(before):
        with path.open("ab") as file:
            file.write(memoryview(content)[len(before) :])
        return True
    if may_remove:
        _replace(path, draft, content)
    return may_remove


def _write_pictures(
    store: SampleStore, samples: Sequence[Sample], folder: Path, draft: Path, person: str, *, may_remove: bool
) -> bool:
    has_boxes = isinstance(samples[0].label, list)
    wanted = {("images" if has_boxes else str(sample.label), sample.file) for sample in samples}
    present = {(path.parent.name, path.name) for path in folder.glob("*/*")}
    if present - wanted and not may_remove:
        return False
    for parent, name in present - wanted:
        (folder / parent / name).unlink()
    for parent in {parent for parent, _ in present} - {parent for parent, _ in wanted}:
        (folder / parent).rmdir()
    for parent, name in wanted - present:
        if (store.pictures / name).exists():
            (folder / parent).mkdir(parents=True, exist_ok=True)
            (folder / parent / name).hardlink_to(store.pictures / name)
    persons = orjson.dumps({sample.file: sample.persons(person)[0] for sample in samples}) if person else b""
    for name, content in ((PICTURES_PERSONS, persons), (ANNOTATIONS, _coco(samples) if has_boxes else b"")):
        file = folder / name
        if not content:
            file.unlink(missing_ok=True)
        elif content != (file.read_bytes() if file.exists() else b""):
            _replace(file, draft, content)
    return True


def _coco(samples: Sequence[Sample]) -> bytes:
    images, classes = [], dict[str, int]()
    annotations: list[dict[str, object]] = []
    for number, sample in enumerate(samples, 1):
        images.append(
            {"id": number, "file_name": f"images/{sample.file}", "width": sample.width, "height": sample.height}
        )
        for labelled in sample.label if isinstance(sample.label, list) else ():
            left, top, right, bottom = labelled["box"]
            category = classes.setdefault(labelled["label"], len(classes) + 1)
            box = [left, top, round(right - left, 1), round(bottom - top, 1)]
            annotations.append({"id": len(annotations) + 1, "image_id": number, "category_id": category, "bbox": box})
    categories = [{"id": number, "name": name} for name, number in classes.items()]
    # The format is recognised by the word "bbox", which a data set of empty scenes would lack.
    return orjson.dumps(
        {"info": {"type": "bbox"}, "images": images, "annotations": annotations, "categories": categories}
    )


def _replace(path: Path, draft: Path, content: bytes) -> None:
    """Do not wait for the disk: the worker compares the copy with the store at each start."""
    replace_file(path, content, is_durable=False, draft=draft)
