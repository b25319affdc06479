"""Folders as COCO, Roboflow and CVAT lay them out."""

import json
from pathlib import Path

import pytest
from PIL import Image

from agent.foundation.errors import ConfigError
from agent.logic.training.trainer_messages import LocalData
from agent.workers.data.local_data import read_local_data

CLASSES = {"labels": ["background", "bicycle", "car"]}
CAR = {"image_id": 7, "category_id": 3, "bbox": [10, 7.5, 20, 5], "iscrowd": 0, "segmentation": [[1, 2]]}
BICYCLE = {"image_id": 7, "category_id": 90, "bbox": [0, 0, 10, 10]}
BOTH = [[(2, [10, 7.5, 30, 12.5])], [(1, [0, 0, 10, 10])]]


def describe(path: Path, name: str, *boxes: dict, size=(40, 20), more=()) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    images = [{"id": 7, "file_name": name, "width": size[0], "height": size[1]}, *more]
    categories = [{"id": 90, "name": "bicycle"}, {"id": 3, "name": "car"}, {"id": 0, "name": "unused"}]
    path.write_text(json.dumps({"images": images, "annotations": boxes, "categories": categories}))


def save(path: Path, orientation: int = 1) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    exif = Image.Exif()
    exif[0x0112] = orientation
    Image.new("RGB", (40, 20)).save(path, exif=exif)


def boxes(folder: Path) -> list[list[tuple[int, list[float]]]]:
    return [
        [
            pair
            for _, target in table.dataset()
            for pair in zip(target["labels"].tolist(), target["boxes"].tolist(), strict=True)
        ]
        for table in read_local_data(LocalData(str(folder)), CLASSES)
    ]


@pytest.mark.parametrize(
    ("described", "image", "name"),
    [
        ("annotations/instances_{}2017.json", "{}2017/a.jpg", "a.jpg"),
        ("{}/_annotations.coco.json", "{}/a.jpg", "a.jpg"),
        ("annotations/instances_{}.json", "images/{}/a.jpg", "a.jpg"),
        ("{}.json", "images/{}_a.jpg", "C:\\export\\images\\{}_a.jpg"),
    ],
)
def test_each_image_has_its_boxes(described: str, image: str, name: str, tmp_path: Path) -> None:
    for split, box in (("train", CAR), ("val", BICYCLE)):
        others = CAR | {"iscrowd": 1}, CAR | {"bbox": [1, 1, 0, 5]}
        describe(tmp_path / described.format(split), name.format(split), box, *others)
        save(tmp_path / image.format(split))
    if "instances" in described:
        describe(tmp_path / "annotations/person_keypoints_val.json", "a.jpg", CAR)
    assert boxes(tmp_path) == BOTH


@pytest.mark.parametrize("size", [(40, 20), (20, 40)])
def test_photos_lie_as_they_did_when_the_boxes_were_drawn(size, tmp_path: Path) -> None:
    for split in ("train", "val"):
        describe(tmp_path / split / "boxes.json", "a.jpg", BICYCLE, size=size)
        save(tmp_path / split / "a.jpg", 6)
    trained, _ = read_local_data(LocalData(str(tmp_path)), CLASSES)
    assert trained.dataset()[0][0].shape == trained["image"][0].shape == (3, *size[::-1])


def test_missing_and_resized_images_are_left_out(tmp_path: Path) -> None:
    more = ({"id": 1, "file_name": "gone.jpg"}, {"id": 2, "file_name": "b.jpg", "width": 80, "height": 40})
    describe(tmp_path / "train/boxes.json", "a.jpg", CAR, more=more)
    describe(tmp_path / "val/boxes.json", "a.jpg", BICYCLE)
    for name in ("train/a.jpg", "train/b.jpg", "val/a.jpg"):
        save(tmp_path / name)
    assert boxes(tmp_path) == BOTH
    gone, resized = read_local_data(LocalData(str(tmp_path)), CLASSES)[0].skipped
    assert gone == "gone.jpg: train/boxes.json names it, and it is missing"
    assert resized.startswith("train/b.jpg: its boxes are for the size (80, 40)")


def test_numbers_may_be_texts_and_a_file_that_is_cut_off_is_refused(tmp_path: Path) -> None:
    as_texts = {"image_id": "7", "category_id": "90", "bbox": ["0", "0", "10", "10"], "iscrowd": "0"}
    for split, box in (("train", CAR), ("val", as_texts)):
        describe(described := tmp_path / split / "boxes.json", "a.jpg", box)
        save(tmp_path / split / "a.jpg")
    assert boxes(tmp_path) == BOTH
    described.write_text(described.read_text()[:50])
    with pytest.raises(ConfigError, match=r"val/boxes\.json; .*export it again"):
        boxes(tmp_path)


def test_a_name_that_fits_two_images_is_refused_unless_the_job_classifies_them(tmp_path: Path) -> None:
    describe(tmp_path / "boxes.json", "a.jpg", CAR)
    for name in ("day/a.jpg", "night/a.jpg"):
        save(tmp_path / name)
    with pytest.raises(ConfigError, match=r"'a\.jpg' may be day/a\.jpg or night/a\.jpg"):
        boxes(tmp_path)
    trained, _ = read_local_data(LocalData(str(tmp_path)), {"label": ["day", "night"]})
    assert list(trained) == ["image", "label"]


def test_an_infinite_width_is_refused(tmp_path: Path) -> None:
    save(tmp_path / "a.jpg")
    describe(tmp_path / "train.json", "a.jpg", CAR, size=(float("inf"), 20))
    with pytest.raises(ConfigError, match=r"cannot read .*train\.json"):
        boxes(tmp_path)
