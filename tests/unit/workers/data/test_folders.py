from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from agent.foundation.errors import ConfigError
from agent.training.trainer_messages import LocalData
from agent.workers.data.column_table import ColumnTable
from agent.workers.data.label_encoding import ClassUndeclared
from agent.workers.data.local_data import read_local_data

CLASSES = {"label": ("cat", "dog", "horse")}


def save(
    path: Path, value: int, size: tuple[int, int] = (4, 6), mode: str = "RGB", **options
) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    pixels = np.full((*size, 3), value, np.uint8)
    Image.fromarray(pixels).convert(mode).save(path, **options)


def both(folder: Path, classes=CLASSES) -> tuple[ColumnTable, ColumnTable]:
    return read_local_data(LocalData(str(folder), holdout=0.2), classes)


def test_subfolders_are_the_labels_of_images(tmp_path: Path) -> None:
    for at in range(5):
        save(tmp_path / "cat" / f"{at}.png", at)
        save(tmp_path / "dog" / f"{at}.PNG", 100 + at)
    (tmp_path / "cat" / "Thumbs.db").write_bytes(b"\0")
    (tmp_path / "README.txt").write_text("ten animals")
    trained, held = both(tmp_path)
    assert (trained["image"].shape, held["image"].shape) == ((8, 3, 4, 6), (2, 3, 4, 6))
    for table in (trained, held):
        assert table["image"].dtype == torch.uint8
        assert table["label"].tolist() == (table["image"][:, 0, 0, 0] >= 100).long().tolist()


def test_images_of_several_sizes_stay_apart_and_grey_ones_have_one_channel(tmp_path: Path) -> None:
    for at in range(4):
        save(tmp_path / f"{at}.png", at, (4, 5 + at), "L")
    trained, held = both(tmp_path)
    assert list(trained) == ["image"]
    shapes = {tuple(image.shape) for image in [*trained["image"], *held["image"]]}
    assert shapes == {(1, 4, 5), (1, 4, 6), (1, 4, 7), (1, 4, 8)}


def test_photos_stored_on_their_side_are_turned(tmp_path: Path) -> None:
    turned = Image.Exif()
    turned[0x0112] = 6
    for at in range(2):
        save(tmp_path / f"{at}.jpg", at, (4, 6), exif=turned)
    assert both(tmp_path)[0]["image"].shape == (1, 3, 6, 4)


def test_texts_and_their_labels(tmp_path: Path) -> None:
    for label in ("dog", "horse"):
        (tmp_path / label).mkdir()
        for at in range(2):
            (tmp_path / label / f"{at}.txt").write_text(f"Ein {label} läuft", encoding="utf-16")
    tables = both(tmp_path)
    found = {(text, CLASSES["label"][at]) for one in tables for text, at in zip(one["text"], one["label"].tolist(), strict=True)}  # fmt: skip
    assert found == {("Ein dog läuft", "dog"), ("Ein horse läuft", "horse")}


def test_other_files_are_paths_that_can_be_opened(tmp_path: Path) -> None:
    for at in range(3):
        (tmp_path / f"{at}.npy").write_bytes(bytes([at]))
    trained, held = both(tmp_path, {})
    assert sorted(Path(path).read_bytes()[0] for path in trained["path"] + held["path"]) == [
        0,
        1,
        2,
    ]


def test_most_files_stay_on_their_side_when_others_are_added(tmp_path: Path) -> None:
    held = []
    for start in (1, 0):
        for at in range(start, 220, 2):
            (tmp_path / f"{at:03}.npy").touch()
        held.append({*both(tmp_path, {})[1]["path"]})
    assert [len(paths) for paths in held] == [22, 44]
    assert len(held[0] & held[1]) > 15


def test_errors_name_the_folder_the_file_and_the_line_to_add(tmp_path: Path) -> None:
    for at in range(2):
        save(tmp_path / "cow" / f"{at}.png", at)
    with pytest.raises(ClassUndeclared, match=r'classes = { label = \["cat", "cow"\] }'):
        both(tmp_path, {"label": ["cat"]})
    (tmp_path / "cow" / "1.png").write_bytes(b"no image")
    with pytest.raises(ConfigError, match=r"cow/1.png; cannot identify"):
        both(tmp_path, {"label": ["cow"]})
    deep = Image.fromarray(np.full((4, 6), 4095, np.uint16))
    deep.save(tmp_path / "cow" / "1.png")
    with pytest.raises(ConfigError, match=r"1.png; it has more than 8 bits"):
        both(tmp_path, {"label": ["cow"]})
