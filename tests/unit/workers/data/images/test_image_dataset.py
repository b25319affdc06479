"""``table.dataset()``, beside ``table["image"]`` and Pillow's own reading."""

from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image, ImageOps

from agent.foundation.errors import ConfigError
from agent.logic.training.trainer_messages import LocalData
from agent.workers.data.column_table import ColumnTable
from agent.workers.data.images import image_files
from agent.workers.data.local_data import read_local_data
from agent.workers.data.row_independence import check_rows

NOISE = np.random.default_rng(0).integers(0, 256, (24, 40, 3), np.uint8)


def tables(folder: Path, **options) -> tuple[ColumnTable, ColumnTable]:
    return read_local_data(LocalData(str(folder)), {"label": ["cat", "dog"]}, **options)


def animals(folder: Path, count: int = 3) -> None:
    for at in range(2 * count):
        path = folder / ("cat", "dog")[at % 2] / f"{at}.png"
        path.parent.mkdir(exist_ok=True)
        Image.fromarray(NOISE // 2 + at).save(path)


@pytest.mark.parametrize("suffix", ["jpg", "png", "webp", "tif"])
@pytest.mark.parametrize("orientation", range(1, 9))
def test_photos_are_upright_as_pillow_turns_them(orientation: int, suffix: str, tmp_path: Path) -> None:
    exif = Image.Exif()
    exif[0x0112] = orientation
    for name in "ab":
        Image.fromarray(NOISE).save(tmp_path / f"{name}.{suffix}", exif=exif)
    with Image.open(tmp_path / f"a.{suffix}") as image:
        wanted = np.array(ImageOps.exif_transpose(image)).transpose(2, 0, 1).tolist()
    table = tables(tmp_path)[0]
    assert table.dataset()[0].tolist() == wanted
    assert table.dataset(ImageOps.exif_transpose)[0].tolist() == wanted
    assert table["image"][0].tolist() == wanted


def test_images_are_decoded_and_transformed_only_when_they_are_asked_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    animals(tmp_path)
    decoded, original = [], image_files._decoded
    monkeypatch.setattr(image_files, "_decoded", lambda *args, **more: decoded.append(1) or original(*args, **more))
    trained, held = tables(tmp_path)
    dataset = trained.dataset(lambda image: torch.rand(1) + image.width)
    assert (len(dataset), trained.is_training, held.is_training, decoded) == (5, True, False, [])
    assert 40 < dataset[0][0] != dataset[0][0]
    assert len(decoded) == 2
    assert list(trained.reads) == ["image", "label"]


def test_samples_are_the_rows_of_the_table_wherever_its_images_are(tmp_path: Path) -> None:
    animals(tmp_path)
    table = tables(tmp_path)[0]
    lazy = table.dataset(ImageOps.mirror)
    some = table.take([4, 0])
    images, labels = table["image"], table["label"].tolist()
    assert (some.is_training, some.reads, some.lazy_images is None) == (False, {}, False)
    assert torch.equal(some["image"], images[[4, 0]])
    assert table["image"] is images
    for dataset in (lazy, table.dataset(ImageOps.mirror)):
        assert torch.equal(torch.stack([image for image, _ in dataset]), images.flip(-1))
        assert [label for _, label in dataset] == dataset.targets == labels
    of_idx = ColumnTable({"image": images[:, 0]}, 5).dataset(ImageOps.mirror)
    assert torch.equal(of_idx[-1], images[-1, :1].flip(-1))


@pytest.mark.parametrize("suffix", ["png", "tif", "pgm"])
def test_images_of_16_bits_keep_them(suffix: str, tmp_path: Path) -> None:
    pixels = np.array([[0, 1, 4095], [256, 40_000, 65_535]], np.uint16)
    for name in "ab":
        Image.fromarray(pixels).save(tmp_path / f"{name}.{suffix}")
    table = tables(tmp_path, types={"image": "rgb"})[0]
    scaled = table.dataset(lambda image: image)[0]
    assert torch.equal(scaled, torch.tensor(pixels.tolist()).expand(3, 2, 3) / 65_535)
    table = tables(tmp_path)[0]
    assert (table["image"].dtype, table["image"].tolist()) == (torch.uint16, [[pixels.tolist()]])
    assert table.infos[0].kind == "16-bit images"


def test_the_next_image_stands_in_for_one_that_is_deleted_meanwhile(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    animals(tmp_path)
    table = tables(tmp_path)[0]
    dataset, (first, *others) = table.dataset(), table.lazy_images.files
    (tmp_path / first).unlink()
    assert torch.equal(dataset[0][0], dataset[1][0])
    assert dataset[0][1] == dataset[1][1]
    assert capsys.readouterr().out.count(f"{first}: No such file") == 1
    for file in others:
        (tmp_path / file).unlink()
    with pytest.raises(ConfigError, match="No such file"):
        dataset[0]


def test_load_is_checked_on_some_images_without_decoding_all(tmp_path: Path) -> None:
    animals(tmp_path, 10)
    table = tables(tmp_path)[0]

    def centred(sample: ColumnTable, _: int) -> object:
        return sample["image"] - sample["image"].float().mean()

    lazily = check_rows(table, lambda sample, _: sample.dataset(ImageOps.flip), has_generator=False)
    assert (lazily, check_rows(table, centred, has_generator=False)) == ("independent", "dependent")
    assert table.lazy_images is not None
