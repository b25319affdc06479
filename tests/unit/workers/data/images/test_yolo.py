"""Folders as ultralytics, Roboflow, labelImg and Darknet lay them out."""

from pathlib import Path

import pytest
from PIL import Image

from agent.foundation.errors import ConfigError
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.logic.training.trainer_messages import LocalData
from agent.workers.data.data_use import read_for_job
from agent.workers.data.dataset_summary import check
from agent.workers.data.local_data import read_local_data

CLASSES = {"labels": ["background", "bicycle", "car"]}
CAR, BICYCLE = "0 0.5 0.5 0.5 0.25\n", "1 0.125 0.25 0.25 0.5\n"
BOTH = [[(2, [10, 7.5, 30, 12.5])], [(1, [0, 0, 10, 10])]]
"""The car is trained on, and the bicycle held out."""


def write(folder: Path, files: dict[str, str | None]) -> Path:
    """None stands for an image of 40 x 20."""
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        if text is None:
            Image.new("RGB", (40, 20)).save(folder / name)
        else:
            (folder / name).write_text(text)
    return folder


def boxes(folder: Path, classes=CLASSES) -> list[list[tuple[int, list[float]]]]:
    return [
        [
            pair
            for _, target in table.dataset()
            for pair in zip(target["labels"].tolist(), target["boxes"].tolist(), strict=True)
        ]
        for table in read_local_data(LocalData(str(folder)), classes)
    ]


LAYOUTS = {
    "ultralytics": {
        "data.yaml": (
            "path: /home/anna/streets\ntrain: images/day\nval: [images/night]\nnames:\n  1: bicycle\n  0: car\n"
        ),
        "images/day/a.1.jpg": None,
        "labels/day/a.1.txt": CAR,
        "images/night/a.jpg": None,
        "labels/night/a.txt": BICYCLE,
        "images/unused/a.jpg": None,
        "labels/unused/a.txt": CAR,
        "labels/day.cache": "",
    },
    "roboflow": {
        "data.yaml": (
            "train: ../train/images\nval: ../valid/images\ntest: ../test/images\nnc: 2\nnames: ['car', 'bicycle']\n"
        ),
        "train/images/a.jpg": None,
        "train/labels/a.txt": CAR,
        "valid/images/a.jpg": None,
        "valid/labels/a.txt": BICYCLE,
        "README.roboflow.txt": "exported",
    },
    "lists": {
        "set.yml": "train: a.lst.txt\nval: b.lst.txt\nnames: [car, bicycle]\n",
        "a.lst.txt": "./images/a.png\n",
        "b.lst.txt": "C:\\set\\images\\b.png\r\n",
        "images/a.png": None,
        "labels/a.txt": CAR,
        "images/b.png": None,
        "labels/b.txt": BICYCLE,
    },
    "beside": {
        "obj.names": "car\r\nbicycle\r\n",
        "obj_train_data/a.jpg": None,
        "obj_train_data/a.txt": f"\ufeff{CAR}",
        "obj_valid_data/a.jpg": None,
        "obj_valid_data/a.txt": BICYCLE,
        "drawn/a.jpg": None,
    },
}


@pytest.mark.parametrize("name", LAYOUTS)
def test_each_image_has_its_boxes_in_pixels(name: str, tmp_path: Path) -> None:
    assert boxes(write(tmp_path, LAYOUTS[name])) == BOTH
    found = check(LocalData(str(tmp_path)))
    assert (found["rows"], found["columns"], found["warnings"]) == (2, ["boxes", "image", "labels"], [])


def test_polygons_repeated_boxes_and_images_without_any(tmp_path: Path) -> None:
    files = {
        "train/a.png": None,
        "train/a.txt": f"{CAR}\n{CAR}",
        "train/b.png": None,
        "train/c.png": None,
        "train/c.txt": "",
        "val/a.png": None,
        "val/a.txt": "1 0 0 0.25 0.1 0.1 0.5",
    }
    assert boxes(write(tmp_path, files), {"labels": ["x", "1", "0"]}) == BOTH
    trained, _ = read_local_data(LocalData(str(tmp_path)), {"labels": ["0", "1"]})
    assert [tuple(box.shape) for box in trained["boxes"]] == [(1, 4), (0, 4), (0, 4)]


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("0 20 10 8 4", "not from 0 to 1"),
        ("0 nan 0.5 0.5 0.5", "not from 0 to 1"),
        ("2 0.5 0.5 0.5 0.5", "does not name"),
        ("0 0.5 0.5 0.5 0.5 0.93", "four numbers"),
        ("0 0,5 0,5 0,5 0,5", "four numbers"),
    ],
)
def test_an_image_with_a_wrong_line_is_left_out(line: str, why: str, tmp_path: Path) -> None:
    write(tmp_path, LAYOUTS["roboflow"] | {"train/images/b.jpg": None, "train/labels/b.txt": CAR + line})
    assert boxes(tmp_path) == BOTH
    (warning,) = check(LocalData(str(tmp_path)))["warnings"]
    assert warning.startswith("left out train/labels/b.txt: line 2")
    assert why in warning


def test_a_transform_gets_the_boxes_and_cannot_change_the_next_epochs(tmp_path: Path) -> None:
    def moved(image, target):
        target["boxes"] += 1
        return image, target

    data = LocalData(str(write(tmp_path, LAYOUTS["roboflow"])))
    dataset = read_local_data(data, CLASSES)[1].dataset(moved)
    assert [dataset[0][1]["boxes"].tolist() for _ in range(2)] == [[[1, 1, 11, 11]]] * 2


def test_code_that_reads_the_files_itself_gets_their_paths(tmp_path: Path) -> None:
    source = SourceFile("a.py", b'def load(table): return [{"image": one} for one in table["path"]]')
    data = LocalData(str(write(tmp_path, LAYOUTS["roboflow"])))
    tables = read_for_job(data, CodeBundle("a.py", (source,)), is_recipe=False)
    assert sum(len(table["path"]) for table in tables) == len(LAYOUTS["roboflow"])


def test_errors_say_what_to_correct(tmp_path: Path) -> None:
    write(tmp_path, LAYOUTS["roboflow"])
    with pytest.raises(ConfigError, match=r'classes = { labels = \["car", "bicycle"\] }'):
        boxes(tmp_path, {})
    with pytest.raises(ConfigError, match="name the directory"):
        boxes(tmp_path / "data.yaml")
    for text, why in (("train: day\nnames: [a]", "no images at day"), ("names: [a", "data.yaml; while parsing")):
        with pytest.raises(ConfigError, match=why):
            boxes(write(tmp_path, {"data.yaml": text}))


@pytest.mark.parametrize("value", ["2024-13-01", "!!int ''", "- " * 2000], ids=["date", "number", "nested"])
def test_a_value_that_pyyaml_cannot_build_is_refused(value: str, tmp_path: Path) -> None:
    write(tmp_path, LAYOUTS["ultralytics"] | {"data.yaml": f"names: [car]\nmade:\n  {value}"})
    with pytest.raises(ConfigError, match=r"cannot read .*data\.yaml"):
        boxes(tmp_path)


@pytest.mark.parametrize("text", ["names: [X]", "names: {0: X}", "names: {? X : a}", "names: [car]\ntrain: [X]"])
@pytest.mark.parametrize("value", ["0x" + "f" * 4000, "[a]"], ids=["number", "list"])
def test_a_class_or_path_that_is_no_text_is_refused(text: str, value: str, tmp_path: Path) -> None:
    write(tmp_path, LAYOUTS["ultralytics"] | {"data.yaml": text.replace("X", value)})
    with pytest.raises(ConfigError, match=r"put it in quotes|unhashable key"):
        boxes(tmp_path)
