"""Writes labelled samples in formats that other tools, and Atoll's own jobs, read."""

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from itertools import chain
from pathlib import Path
from typing import Any

from agent.cli.shared.client import Json
from agent.cli.shared.csv_tables import csv_text
from agent.cli.shared.workbooks import workbook_bytes
from agent.features.learning.logic.answers import ListedSample, SamplePage
from agent.foundation.errors import NotFound, UsageError
from agent.logic.bundles.column_kinds import column_name

ROW_FORMATS = ("csv", "jsonl", "spreadsheet")


def write_export(
    folder: Path, dataset: SamplePage, samples: Sequence[ListedSample], wanted: str, picture_of: Callable[[str], bytes]
) -> int:
    """Fill a new folder, and return the number of its samples. ``wanted``: the format; empty: the usual one."""
    formats = _list_formats(dataset.task, samples)
    chosen = wanted or formats[0]
    if samples and chosen not in formats:
        raise UsageError(f"these samples cannot be written as {chosen}", mend=f"choose {' or '.join(formats)}")
    if chosen in ("coco", "yolo"):
        _require_listed(dataset.classes, samples)
    tables = _format_rows(dataset, samples, chosen)  # a refusal leaves no folder behind

    folder.mkdir(0o700, parents=True)
    for name, content in tables.items():
        _write(folder, name, content)
    exported = []
    for sample in samples:
        with suppress(NotFound):  # it has given way to a newer one
            if sample.file:
                parent = str(sample.label) if chosen == "folders" else "images"
                _write(folder, f"{parent}/{sample.file}", picture_of(sample.id))
            exported.append(sample)

    files = _format_labels(dataset, exported, chosen)
    files["provenance.log"] = "".join(map(_provenance, exported))
    for name, text in files.items():
        _write(folder, name, text.encode())
    return len(exported)


def _list_formats(task: str, samples: Sequence[ListedSample]) -> Sequence[str]:
    """Return the formats that can hold these samples, the usual one first."""
    if task == "boxes":
        return ("coco", "yolo")
    if any(sample.file for sample in samples):
        return ("folders",)
    return ROW_FORMATS


def _format_labels(dataset: SamplePage, samples: Sequence[ListedSample], chosen: str) -> dict[str, str]:
    """Return the text of each file with the labels of pictures, by its name."""
    if chosen == "coco":
        return _coco(samples, dataset.classes)
    if chosen == "yolo":
        return _yolo(samples, dataset.classes)
    return {}  # the names of folders are the labels


def _require_listed(listed: Sequence[str], samples: Sequence[ListedSample]) -> None:
    """The numbers of classes must not depend on the samples, so that the exports of several sites can be joined."""
    used: set[str] = set()
    for sample in samples:
        used.update(box["label"] for box in sample.label)
    unlisted = sorted(used.difference(listed))
    if unlisted:
        raise UsageError(
            f"these classes have no number: {', '.join(unlisted):.400}",
            why="they are not in the list of classes" if listed else "neither the model nor the dataset lists classes",
            mend="list all classes with --classes A,B, in the same order at every site",
        )


def _write(folder: Path, name: str, content: bytes) -> None:
    if not (path := folder / name).resolve().is_relative_to(folder.resolve()):
        raise UsageError(f"the class of {name!r:.120} cannot be the name of a directory", mend="label it again")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)


def _provenance(sample: ListedSample) -> str:
    """Kept apart from the data, where a job would take it for features."""
    told = {
        "id": sample.id,
        "labeller": sample.labeller,
        "request": sample.request,
        "row": sample.row,
        "keys": sample.keys_,
        "source": sample.source,
        "version": sample.version,
        "at": datetime.fromtimestamp(sample.at, UTC).isoformat(),
    }
    return json.dumps(told) + "\n"


def _make_row(sample: ListedSample, label_column: str) -> Json:
    row = {column_name(name): cell for name, cell in (sample.cells or {}).items()}
    row[column_name(label_column)] = sample.label
    return row


def _format_rows(dataset: SamplePage, samples: Sequence[ListedSample], chosen: str) -> dict[str, bytes]:
    """Return the file with the rows, by its name; nothing for pictures."""
    if chosen not in ROW_FORMATS:
        return {}
    rows = [_make_row(sample, dataset.label_column) for sample in samples]
    if chosen == "jsonl":
        return {"labelled.jsonl": "".join(json.dumps(row) + "\n" for row in rows).encode()}
    columns = list(dict.fromkeys(chain.from_iterable(rows)))
    lines = ([_flatten_cell(row.get(column)) for column in columns] for row in rows)
    if chosen == "spreadsheet":
        return {"labelled.xlsx": workbook_bytes(columns, lines, mend="use --format jsonl")}
    return {"labelled.csv": csv_text(columns, lines, "\r\n", mend="use --format jsonl, or spreadsheet").encode()}


def _flatten_cell(cell: Any) -> Any:
    if isinstance(cell, list | dict):
        return json.dumps(cell)
    return cell


def _coco(samples: Sequence[ListedSample], classes: Sequence[str]) -> dict[str, str]:
    images = list[Json]()
    annotations = list[Json]()
    for number, sample in enumerate(samples, 1):
        size = {"width": sample.width, "height": sample.height}
        images.append({"id": number, "file_name": f"images/{sample.file}", **size})
        for box in sample.label:
            left, top, right, bottom = box["box"]
            width = round(right - left, 2)
            height = round(bottom - top, 2)
            ids = {"id": len(annotations) + 1, "image_id": number, "category_id": classes.index(box["label"]) + 1}
            annotations.append({**ids, "bbox": [left, top, width, height], "area": width * height, "iscrowd": 0})
    categories = [{"id": number + 1, "name": name} for number, name in enumerate(classes)]
    content = {"info": {"type": "bbox"}, "images": images, "annotations": annotations, "categories": categories}
    return {"annotations.json": json.dumps(content)}


def _yolo(samples: Sequence[ListedSample], classes: Sequence[str]) -> dict[str, str]:
    # Ultralytics demands `val`; its own small data sets also name one folder twice.
    files = {"data.yaml": f"train: images\nval: images\nnames: {json.dumps([*classes], ensure_ascii=False)}\n"}
    for sample in samples:
        lines = []
        sizes = (sample.width, sample.height) * 2
        for box in sample.label:
            left, top, right, bottom = (edge / size for edge, size in zip(box["box"], sizes, strict=True))
            shares = ((left + right) / 2, (top + bottom) / 2, right - left, bottom - top)
            lines.append(f"{classes.index(box['label'])} {' '.join(f'{share:.6f}' for share in shares)}\n")
        files[f"labels/{Path(sample.file).stem}.txt"] = "".join(lines)
    return files
