"""A data set's original rows or pictures, read together with its samples."""

import json
from dataclasses import replace

import pytest
from PIL import Image

from agent.config.read import parse
from agent.foundation.errors import ConfigError
from agent.logic.training.trainer_messages import LocalData
from agent.workers.data.job_rows import JobRows
from agent.workers.data.local_data import read_local_data


def both(folder, cycle=1):
    return LocalData(str(folder / "original"), holdout=0.3, cycle=cycle, samples=str(folder / "labelled"))


def picture(path, shade):
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.new("L", (10, 10), shade).save(path)


def test_tables_in_different_formats_are_joined_by_name_and_known_rows_keep_their_side(tmp_path):
    lines = (f"{row},5;{row + 13}.01.1970;a{row};no;{row}\n" for row in range(10))
    (tmp_path / "original").write_text("Size;day;code;ill;id\n" + "".join(lines))
    alone, classes = LocalData(str(tmp_path / "original"), holdout=0.3, cycle=1), {"ill": ["no", "yes"]}
    before = read_local_data(alone, classes, rows=(rows := JobRows(alone)))
    (tmp_path / "labelled").write_text('{"ill": "yes", "code": "007", "day": "1970-02-01", "size": 1.234}\n')
    rows = JobRows(data := both(tmp_path, 2), rows.packed())
    tables = read_local_data(data, classes, rows=rows)
    found = {
        table.place(row): (table["code"][row], *(round(float(table[name][row]), 3) for name in ("size", "day", "ill")))
        for table in tables
        for row in range(table.count)
    }
    assert (len(found), rows.added) == (11, 1)
    assert (found["original line 3"], found["labelled line 1"]) == (("a1", 1.5, 13, 0), ("007", 1.234, 31, 1))
    assert all({*old["code"]} <= {*new["code"]} for old, new in zip(before, tables, strict=True))
    with pytest.raises(ConfigError, match="the samples lack the column 'id'"):
        tables[0]["id"]


def test_pictures_with_classes_are_joined_and_an_unknown_class_names_its_file(tmp_path):
    for shade, name in enumerate(["original/train/cat", "original/val/cat", "labelled/dog"]):
        picture(tmp_path / name / "a.png", shade)
    trained, _ = read_local_data(both(tmp_path), {"label": ["cat", "dog"]})
    assert (trained["image"][:, 0, 0, 0].tolist(), trained["label"].tolist()) == ([0, 2], [0, 1])
    with pytest.raises(ConfigError, match=r"(?s)labelled/dog/a\.png.*a-new-class"):
        read_local_data(both(tmp_path), {"label": ["cat"]})


def test_boxes_are_joined_by_the_names_of_their_classes_but_not_with_other_pictures(tmp_path):
    def boxes(folder, name):
        picture(folder / "images/a.png", 0)
        coco = {
            "images": [{"id": 1, "file_name": "images/a.png", "width": 10, "height": 10}],
            "annotations": [{"id": 1, "image_id": 1, "category_id": 1, "bbox": [1, 2, 3, 4]}],
            "categories": [{"id": 1, "name": name}],
        }
        (folder / "annotations.json").write_text(json.dumps(coco))

    boxes(tmp_path / "original", "car")
    boxes(tmp_path / "labelled", "bus")
    tables = read_local_data(both(tmp_path), classes := {"labels": ["car", "bus"]})
    assert {int(table["labels"][0]) for table in tables} == {0, 1}
    (tmp_path / "labelled/annotations.json").unlink()
    with pytest.raises(ConfigError, match="together with the samples"):
        read_local_data(both(tmp_path), classes)


@pytest.mark.parametrize("terms", ['residency = ["DE"]', 'jobs = ["a"]', "privacy = { epsilon_total = 3.0 }"])
def test_a_second_name_for_the_original_data_cannot_drop_their_terms(terms):
    settings = '[datasets.new]\ncollect = "m"\npath = "/a.csv"\n[datasets.old]\npath = "/a.csv"\n'
    parse(settings)
    with pytest.raises(ConfigError, match=r"add collect to datasets\.old"):
        parse(settings + terms)


def test_a_launcher_s_copy_of_collected_pictures_has_the_same_rows_on_the_same_sides(tmp_path):
    for shade in range(20):
        picture(tmp_path / ("original/cat", "labelled/dog")[shade % 2] / f"{shade}.png", shade)

    def shades(data, rows):
        tables = read_local_data(data, {"label": ["cat", "dog"]}, rows=rows)
        return [table["image"][:, 0, 0, 0].tolist() for table in tables]

    at_agent = shades(data := both(tmp_path), rows := JobRows(data))
    copy = replace(data, samples=str((tmp_path / "labelled").rename(tmp_path / "copy")), samples_origin=data.samples)
    assert shades(copy, JobRows(copy, rows.packed())) == at_agent
