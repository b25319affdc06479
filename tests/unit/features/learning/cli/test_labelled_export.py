"""Exports are read back by the readers that take other tools' data sets."""

import csv
import json

import numpy as np
import openpyxl
import pytest

from agent.drivers.datasets.data_format_detection import format_of
from agent.features.learning.cli.labelled_export import write_export
from agent.features.learning.logic.answers import ListedSample, SamplePage
from agent.foundation.errors import NotFound, UsageError
from agent.workers.data.images.coco import read_coco
from agent.workers.data.images.yolo import read_yolo

CLASSES = SamplePage.read({"task": "class", "classes": [], "label_column": "ill"})


def sample(name, label, cells=None):
    origin = {"labeller": "person", "request": "", "row": 0, "keys": {}, "source": "", "version": "1", "at": 0}
    picture = {"file": "" if cells else f"{name}.jpg", "width": 200, "height": 100}
    return ListedSample.read({"id": name, "label": label, "cells": cells, **picture, **origin})


def picture_of(name):
    if name == "gone":
        raise NotFound("no such sample")
    return name.encode()


@pytest.mark.parametrize(
    ("form", "read", "corners"), [("coco", read_coco, [20, 20, 60, 90]), ("yolo", read_yolo, [0.1, 0.2, 0.3, 0.9])]
)
def test_boxes_and_empty_scenes_are_read_back(tmp_path, form, read, corners):
    samples = [sample("a", [{"label": "no: één", "box": [20, 20, 60, 90]}]), sample("b", []), sample("gone", [])]
    folder = tmp_path / "out"
    assert (
        write_export(
            folder, SamplePage.read({"task": "boxes", "classes": ["car", "no: één"]}), samples, form, picture_of
        )
        == 2
    )
    assert format_of(folder).name.lower() == form
    files = sorted(path.relative_to(folder) for path in folder.rglob("*.*"))
    full, empty = read(folder, files, [file for file in files if file.suffix == ".jpg"]).samples
    assert "no: één" in repr(full)
    np.testing.assert_allclose(full.boxes, [corners])
    assert len(empty.boxes) == 0


def test_each_class_of_pictures_gets_a_folder(tmp_path):
    write_export(tmp_path / "out", CLASSES, [sample("a", "cat"), sample("b", "dog")], "", picture_of)
    assert (tmp_path / "out/dog/b.jpg").read_bytes() == b"b"
    assert format_of(tmp_path / "out") == "images"
    with pytest.raises(UsageError, match="choose folders"):
        write_export(tmp_path / "other", CLASSES, [sample("a", "cat")], "yolo", picture_of)


def test_rows_keep_their_cells_and_only_csv_refuses_a_formula(tmp_path):
    samples = [sample("a", "yes", {"age": -1.5, "note": 'a,"b"\rc'}), sample("b", "no", {"note": "=1+1"})]
    with pytest.raises(UsageError, match="--format jsonl"):
        write_export(tmp_path / "csv", CLASSES, samples, "csv", picture_of)
    write_export(tmp_path / "csv", CLASSES, samples[:1], "csv", picture_of)
    with (tmp_path / "csv/labelled.csv").open(newline="") as file:
        assert [*csv.reader(file)] == [["age", "note", "ill"], ["-1.5", 'a,"b"\rc', "yes"]]
    for form in ("jsonl", "spreadsheet"):
        write_export(tmp_path / form, CLASSES, samples, form, picture_of)
    assert json.loads((tmp_path / "jsonl/labelled.jsonl").read_text().splitlines()[1]) == {"note": "=1+1", "ill": "no"}
    sheet = openpyxl.load_workbook(tmp_path / "spreadsheet/labelled.xlsx").active
    assert [*sheet.values][1:] == [(-1.5, 'a,"b"\rc', "yes"), (None, "=1+1", "no")]


def test_class_numbers_never_depend_on_the_samples(tmp_path):
    samples = [sample("a", [{"label": "car", "box": [20, 20, 60, 90]}])]
    for classes, form in (([], "yolo"), (["bus"], "coco")):
        with pytest.raises(UsageError, match="--classes"):
            write_export(
                tmp_path / "out", SamplePage.read({"task": "boxes", "classes": classes}), samples, form, picture_of
            )
    write_export(
        tmp_path / "out",
        SamplePage.read({"task": "boxes", "classes": ["N/A", "N/A", "car"]}),
        samples,
        "yolo",
        picture_of,
    )
    assert (tmp_path / "out/labels/a.txt").read_text().startswith("2 ")
