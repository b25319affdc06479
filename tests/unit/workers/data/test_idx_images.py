import gzip
import struct
import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from agent.foundation.errors import ConfigError
from agent.logic.training.trainer_messages import LocalData
from agent.workers.data.errors import DatasetUnreadable, HoldoutEmpty
from agent.workers.data.idx_images import LabelUnknown
from agent.workers.data.images.idx_file import IMAGES_MAGIC, LABELS_MAGIC
from agent.workers.data.local_data import read_local_data
from tests.unit.workers.recipes_bench import load

IMAGES, LABELS = "train-images-idx3-ubyte", "train-labels-idx1-ubyte"


def write_pair(folder: Path, prefix: str, count: int, side: int = 8) -> None:
    pixels = np.arange(count * side * side, dtype=np.uint64).astype(np.uint8)
    header = struct.pack(">4I", IMAGES_MAGIC, count, side, side)
    (folder / f"{prefix}-images-idx3-ubyte").write_bytes(header + pixels.tobytes())
    labels = bytes(at % 10 for at in range(count))
    header = struct.pack(">2I", LABELS_MAGIC, count)
    (folder / f"{prefix}-labels-idx1-ubyte").write_bytes(header + labels)


def test_without_test_files_a_tenth_from_all_over_the_set_is_held_out(tmp_path: Path) -> None:
    count = 500
    labels = bytes(at * 10 // count for at in range(count))  # sorted by class, as many sets are
    pixels = b"".join(bytes([label]) * 4 for label in labels)
    (tmp_path / IMAGES).write_bytes(struct.pack(">4I", IMAGES_MAGIC, count, 2, 2) + pixels)
    (tmp_path / LABELS).write_bytes(struct.pack(">2I", LABELS_MAGIC, count) + labels)
    dataset = load(tmp_path)
    assert (dataset.images.shape, dataset.holdout_images.shape) == ((450, 4), (50, 4))
    assert set(dataset.holdout_labels) == set(dataset.labels) == set(range(10))
    assert (dataset.images[:, 0] == dataset.labels).all()
    assert (dataset.holdout_images[:, 0] == dataset.holdout_labels).all()
    assert sorted([*dataset.labels, *dataset.holdout_labels]) == list(labels)
    assert (load(tmp_path).holdout_labels == dataset.holdout_labels).all()


def test_the_released_rows_are_held_out_and_no_image_is_copied(tmp_path: Path) -> None:
    """Other rows, or another order, would train another model from the same seed."""
    write_pair(tmp_path, "train", 10)
    trained, held = read_local_data(LocalData(str(tmp_path), holdout=0.3), {})
    assert (trained["label"].tolist(), held["label"].tolist()) == ([7, 1, 2, 3, 4, 5, 8], [0, 6, 9])
    assert trained["image"].data_ptr() + trained["image"].nbytes == held["image"].data_ptr()


@pytest.mark.parametrize(
    "name", ["{}-{}-idx{}-ubyte.gz", "{}-{}.idx{}-ubyte", "{}_{}_IDX{}_UBYTE.GZ", "{}-{}-idx{}-ubyte"]
)
def test_sets_are_read_as_they_are_distributed(name: str, tmp_path: Path) -> None:
    write_pair(tmp_path, "train", 25)
    write_pair(tmp_path, "t10k", 4)
    plain = load(tmp_path)
    for path in list(tmp_path.iterdir()):
        prefix, kind, idx, _ = path.name.split("-")
        content = path.read_bytes()
        path.unlink()
        new = name.format(prefix.upper(), kind, idx[-1])
        (tmp_path / new).write_bytes(gzip.compress(content) if ".g" in new.lower() else content)
    found = load(tmp_path)
    assert (found.images == plain.images).all()
    assert (found.holdout_labels == plain.holdout_labels).all()


def test_a_small_file_takes_little_memory(tmp_path: Path) -> None:
    write_pair(tmp_path, "train", 25)
    tracemalloc.start()
    load(tmp_path)
    _, most = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert most < 1 << 20


def test_a_compressed_file_that_is_cut_off_or_lies_is_named(tmp_path: Path) -> None:
    write_pair(tmp_path, "train", 25)
    whole = gzip.compress((tmp_path / IMAGES).read_bytes())
    (tmp_path / IMAGES).write_bytes(whole[:-20])
    with pytest.raises(ConfigError, match="compressed, and damaged"):
        load(tmp_path)
    header = struct.pack(">4I", IMAGES_MAGIC, 1 << 20, 28, 28)
    (tmp_path / IMAGES).write_bytes(gzip.compress(header))
    with pytest.raises(ConfigError, match="bytes of data, up to"):
        load(tmp_path)


def test_what_is_wrong_can_be_told_by_its_type_alone(tmp_path: Path) -> None:
    write_pair(tmp_path, "train", 3)
    (tmp_path / LABELS).write_bytes(struct.pack(">2I", LABELS_MAGIC, 3) + bytes([0, 26, 1]))
    with pytest.raises(LabelUnknown):
        load(tmp_path)
    write_pair(tmp_path, "train", 3)
    write_pair(tmp_path, "t10k", 0)
    with pytest.raises(HoldoutEmpty, match="remove it"):
        load(tmp_path)
    (tmp_path / IMAGES).write_bytes(struct.pack(">4I", 0x0D03, 3, 8, 8) + bytes(768))
    with pytest.raises(DatasetUnreadable, match="it holds floats, unsigned bytes"):
        load(tmp_path)


@pytest.mark.parametrize("prefix", ["t10k", "test"])
def test_test_files_are_the_hold_out(prefix: str, tmp_path: Path) -> None:
    write_pair(tmp_path, "train", 25)
    write_pair(tmp_path, prefix, 4)
    dataset = load(tmp_path)
    assert len(dataset.images) == len(dataset.labels) == 25
    assert len(dataset.holdout_images) == len(dataset.holdout_labels) == 4


def test_test_images_of_another_size_are_refused(tmp_path: Path) -> None:
    write_pair(tmp_path, "train", 25)
    write_pair(tmp_path, "test", 4, side=9)
    with pytest.raises(ConfigError, match="side 9, those to train on have 8"):
        load(tmp_path)


def test_one_image_cannot_be_trained_on_and_held_out(tmp_path: Path) -> None:
    write_pair(tmp_path, "train", 1)
    with pytest.raises(ConfigError, match="one image"):
        load(tmp_path)


@pytest.mark.parametrize(
    ("file", "content", "what"),
    [
        (IMAGES, b"", "shorter than an IDX header"),
        (IMAGES, struct.pack(">4I", LABELS_MAGIC, 3, 8, 8) + bytes(192), "have 1 dimensions, images have 3"),
        (IMAGES, struct.pack(">4I", IMAGES_MAGIC, 3, 8, 8) + bytes(191), "191 bytes of data"),
        (IMAGES, struct.pack(">4I", IMAGES_MAGIC, 2**31, 2**31, 2**31), "header says"),
        (IMAGES, struct.pack(">4I", IMAGES_MAGIC, 3, 8, 4) + bytes(96), "8 x 4"),
        (IMAGES, struct.pack(">4I", IMAGES_MAGIC, 3, 0, 0), "0 x 0"),
        (LABELS, struct.pack(">2I", LABELS_MAGIC, 4) + bytes(4), "4 labels for 3 images"),
        (LABELS, struct.pack(">2I", LABELS_MAGIC, 3) + bytes([0, 10, 1]), "label of 10"),
    ],
)
def test_a_damaged_file_is_named_with_the_reason(file: str, content: bytes, what: str, tmp_path: Path) -> None:
    write_pair(tmp_path, "train", 3)
    (tmp_path / file).write_bytes(content)
    with pytest.raises(ConfigError, match=what) as raised:
        load(tmp_path)
    assert file in raised.value.what


@pytest.mark.parametrize("side", [8, 2**32 - 1])
def test_a_set_without_images_is_refused(tmp_path: Path, side: int) -> None:
    write_pair(tmp_path, "train", 0, side)
    with pytest.raises(ConfigError, match="no images"):
        load(tmp_path)


def test_a_missing_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=f"{IMAGES}; No such file"):
        load(tmp_path)


def test_a_folder_of_other_data_is_refused_by_what_it_holds(tmp_path: Path) -> None:
    with pytest.raises(DatasetUnreadable, match="the directory is empty; the recipes read"):
        load(tmp_path)
    for name in ("a.csv", "b.parquet", "c.npz", "d.png"):
        (tmp_path / name).touch()
    with pytest.raises(DatasetUnreadable, match=r"holds a.csv, b.parquet, c.npz and 1 more"):
        load(tmp_path)
    (tmp_path / "MNIST" / "raw").mkdir(parents=True)
    write_pair(tmp_path / "MNIST" / "raw", "train", 25)
    with pytest.raises(DatasetUnreadable, match=r"are in .*MNIST/raw: bind that directory"):
        load(tmp_path)


@pytest.mark.parametrize(
    ("header", "why"),
    [
        (struct.pack("<4I", IMAGES_MAGIC, 2, 2, 2), "little-endian"),
        (struct.pack(">5I", 0x0804, 2, 2, 2, 3), "its data have 4 dimensions, images have 3"),
        (struct.pack(">4I", 0x0D03, 2, 2, 2), "it holds floats"),
        (b"\x89PNG" + bytes(12), "an IDX file of this kind"),
    ],
)
def test_images_written_otherwise_are_told_apart(header: bytes, why: str, tmp_path: Path) -> None:
    write_pair(tmp_path, "train", 2, side=2)
    (tmp_path / IMAGES).write_bytes(header + bytes(24))
    with pytest.raises(DatasetUnreadable, match=why):
        load(tmp_path)


def test_the_example_of_the_manual_writes_what_is_read(tmp_path: Path) -> None:
    page = (Path(__file__).parents[4] / "docs/train/recipes.md").read_text()
    blocks = page.split("```python\n")[1:]
    example = next(block for block in blocks if "def write_idx" in block).partition("from sklearn")[0]
    names: dict[str, Any] = {}
    exec(example, names)
    images = np.random.default_rng(0).integers(0, 256, (20, 8, 8))
    names["write_idx"](tmp_path / IMAGES, images)
    names["write_idx"](tmp_path / LABELS, np.arange(20) % 10)
    dataset = load(tmp_path)
    assert (dataset.side, len(dataset.images), len(dataset.holdout_images)) == (8, 18, 2)
    everything = np.concatenate([dataset.images, dataset.holdout_images])
    assert sorted(map(bytes, everything)) == sorted(bytes(image.astype("u1")) for image in images)
    names["write_idx"](tmp_path / IMAGES, images / 255)
    with pytest.raises(ConfigError, match="cannot train on"):
        load(tmp_path)
