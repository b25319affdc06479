from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from agent.foundation.errors import ConfigError
from agent.logic.bundles.code_bundle import Classes, CodeBundle, SourceFile
from agent.logic.bundles.column_kinds import caveat_warnings
from agent.logic.training.trainer_messages import LocalData
from agent.workers.data.column_table import ColumnTable
from agent.workers.data.data_use import read_for_job
from agent.workers.data.dataset_summary import check
from agent.workers.data.job_rows import JobRows
from agent.workers.data.label_encoding import ClassUndeclared
from agent.workers.data.local_data import read_local_data

CLASSES = {"label": ("cat", "dog", "horse")}


def save(path: Path, value: int, size: tuple[int, int] = (4, 6), mode: str = "RGB", **options) -> None:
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
    found = {
        (text, CLASSES["label"][at])
        for table in tables
        for text, at in zip(table["text"], table["label"].tolist(), strict=True)
    }
    assert found == {("Ein dog läuft", "dog"), ("Ein horse läuft", "horse")}


def test_other_files_are_paths_that_can_be_opened(tmp_path: Path) -> None:
    for at in range(3):
        (tmp_path / f"{at}.npy").write_bytes(bytes([at]))
    trained, held = both(tmp_path, {})
    assert sorted(Path(path).read_bytes()[0] for path in trained["path"] + held["path"]) == [0, 1, 2]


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
    Image.fromarray(np.full((4, 6), 4095, np.uint16)).save(tmp_path / "cow" / "1.png")
    with pytest.raises(ConfigError, match=r"cow/1.png has 16 bits a pixel, and cow/0.png has 8"):
        both(tmp_path, {"label": ["cow"]})
    Image.fromarray(np.full((4, 6), 0.5, np.float32)).save(tmp_path / "cow" / "2.tif")
    with pytest.raises(ConfigError, match=r"2.tif; its pixels are floats"):
        both(tmp_path, {"label": ["cow"]})


def values(folder: Path) -> list[tuple[int, int]]:
    """The label and the value of each image."""
    pairs = (zip(table["label"].tolist(), table["image"][:, 0, 0, 0].tolist(), strict=True) for table in both(folder))
    return sorted(pair for some in pairs for pair in some)


def test_links_are_followed_and_loops_are_not(tmp_path: Path) -> None:
    """As in torchvision's ``ImageFolder``, a class has all images below its folder."""
    data = tmp_path / "data"
    for value, name in enumerate(["data/cat/a.png", "data/cat/young/b.png", "dogs/c.png", "single.png"]):
        save(tmp_path / name, value)
    links = {
        "data/dog": "dogs",
        "data/cat/d.png": "single.png",
        "data/cat/again": "data/cat/young",
        "dogs/back": "data",
        "dogs/itself": "dogs",
        "data/cat/up": ".",
    }
    for link, target in links.items():
        (tmp_path / link).symlink_to(tmp_path / target)
    assert values(data) == [(0, 0), (0, 1), (0, 3), (1, 2)]
    (data / "horse").symlink_to(tmp_path / "not-mounted")
    with pytest.raises(ConfigError, match="data/horse; No such file"):
        both(data)


def test_other_files_among_images_are_left_out(tmp_path: Path) -> None:
    for at in range(3):
        save(tmp_path / "cat" / f"{at}.png", at)
    for name in ("cat/notes.txt", "cat/0.json", "docs/README.md"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("about them")
    assert values(tmp_path) == [(0, 0), (0, 1), (0, 2)]
    assert both(tmp_path)[0].infos[0].caveat == ""
    (tmp_path / "cat" / "3.heic").touch()
    assert both(tmp_path)[0].infos[0].caveat == "other files"
    as_paths = read_local_data(LocalData(str(tmp_path)), {}, wants_paths=True)
    assert sum(len(path["path"]) for path in as_paths) == 7


@pytest.mark.parametrize("suffix", ["txt", "json"])
def test_a_file_beside_each_image_of_a_class_does_not_outvote_them(suffix: str, tmp_path: Path) -> None:
    for at in range(2):
        save(tmp_path / "cat" / f"{at}.png", at)
    for name in ("cat/0", "cat/1", "README"):
        (tmp_path / f"{name}.{suffix}").write_text("about them")
    assert values(tmp_path) == [(0, 0), (0, 1)]


@pytest.mark.parametrize(("suffix", "why"), [("txt", "not named like a text"), ("wav", "nothing outside")])
def test_a_link_shows_a_job_no_other_kind_of_file(suffix: str, why: str, tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "key.pem").write_text("secret")
    (tmp_path / "data" / f"a.{suffix}").write_text("sample")
    (tmp_path / "data" / f"b.{suffix}").symlink_to(f"a.{suffix}")
    assert sum(table.count for table in both(tmp_path / "data")) == 2
    (tmp_path / "data" / f"c.{suffix}").symlink_to(tmp_path / "key.pem")
    with pytest.raises(ConfigError, match=f"cannot follow the link.*{why}"):
        both(tmp_path / "data")


@pytest.mark.parametrize(("mode", "wanted", "channels"), [("L", "rgb", 3), ("RGB", "grey", 1)])
def test_the_job_may_name_the_channels(mode: str, wanted: str, channels: int, tmp_path: Path) -> None:
    for at in range(2):
        save(tmp_path / f"{at}.png", 9, mode=mode)
    trained, _ = read_local_data(LocalData(str(tmp_path)), {}, types={"image": wanted})
    assert trained["image"].shape == (1, channels, 4, 6)
    assert trained["image"].unique().tolist() == [9]


def save_all(folder: Path, *names: str) -> None:
    """Each image has its place among the names as its value."""
    for value, name in enumerate(names):
        save(folder / name, value)


def sides(folder: Path, classes=CLASSES, **options) -> list[list[int]]:
    tables = read_local_data(LocalData(str(folder), holdout=0.3), classes, **options)
    return [sorted(table["image"][:, 0, 0, 0].tolist()) for table in tables]


def test_the_held_out_files_are_those_of_the_first_release(tmp_path: Path) -> None:
    save_all(tmp_path, *(f"{label}/{at}.png" for label in ("cat", "dog") for at in range(5)))
    assert sides(tmp_path)[1] == [2, 3, 8]


@pytest.mark.parametrize("held", ["val", "Valid", "validation", "test"])
def test_a_folder_for_validation_is_held_out(held: str, tmp_path: Path) -> None:
    save_all(tmp_path, "train/cat/a.png", "train/dog/a.png", f"{held}/dog/a.png", f"{held}/dog/b.png")
    assert sides(tmp_path) == [[0, 1], [2, 3]]
    assert [table["label"].tolist() for table in both(tmp_path)] == [[0, 1], [1, 1]]
    assert check(LocalData(str(tmp_path)))["rows"] == 4
    halves = [read_local_data(LocalData(str(tmp_path), part=n, parts=2), CLASSES) for n in (0, 1)]
    assert [[table.count for table in half] for half in halves] == [[1, 1], [1, 1]]


def test_images_for_testing_are_not_used_beside_those_for_validation_or_without_labels(tmp_path: Path) -> None:
    save_all(tmp_path / "a", "train/cat/a.png", "val/cat/a.png", "test/cat/a.png")
    assert sides(tmp_path / "a") == [[0], [1]]
    save_all(tmp_path / "b", "train/cat/a.png", "train/dog/a.png", "test/a.png")
    assert sorted(sides(tmp_path / "b")) == [[0], [1]]


def test_train_may_be_a_class(tmp_path: Path) -> None:
    save_all(tmp_path / "a", "train/a.png", "car/a.png")
    save_all(tmp_path / "b", "train/a.png", "test/a.png")
    for name in "ab":
        tables = both(tmp_path / name, {"label": ["train", "car", "test"]})
        assert len({int(table["label"]) for table in tables}) == 2


def test_the_files_of_a_group_stay_on_one_side(tmp_path: Path) -> None:
    save_all(tmp_path, *(f"{label}/p{patient}/a.png" for patient in range(10) for label in ("cat", "dog")))
    trained, held = sides(tmp_path, group_column="folder")
    assert (len(trained), len(held)) == (14, 6)
    assert not {number // 2 for number in trained} & {number // 2 for number in held}
    with pytest.raises(ConfigError, match='group_column = "folder"'):
        sides(tmp_path, group_column="patient")
    save(tmp_path / "cat/loose.png", 0)
    with pytest.raises(ConfigError, match=r"cat/loose\.png is in no group's directory"):
        sides(tmp_path, group_column="folder")


def test_a_group_on_both_sides_of_the_folders_own_split_is_refused(tmp_path: Path) -> None:
    save_all(tmp_path, "train/cat/p1/a.png", "val/dog/p1/a.png")
    with pytest.raises(ConfigError, match="p1 has files both for training and for validation"):
        sides(tmp_path, group_column="folder")


@pytest.mark.parametrize("suffix", ["jpg", "png", "tif"])
@pytest.mark.parametrize("kept", [0, 0.01, 0.7])
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_damaged_image_is_left_out_and_named_at_the_site_only(suffix: str, kept: float, tmp_path: Path) -> None:
    save_all(tmp_path, "cat/a.png", "dog/b.png")
    damaged = tmp_path / f"cat/Miller.{suffix}"
    Image.fromarray(np.random.default_rng(0).integers(0, 256, (64, 64, 3), np.uint8)).save(damaged)
    damaged.write_bytes(damaged.read_bytes()[: int(damaged.stat().st_size * kept)])
    assert values(tmp_path) == [(0, 0), (1, 1)]
    (at_site,) = check(LocalData(str(tmp_path)))["warnings"]
    assert at_site.startswith(f"left out cat/Miller.{suffix}: ")
    (for_others,) = caveat_warnings(both(tmp_path)[0].infos)
    assert "damaged files are left out" in for_others
    assert "Miller" not in repr(both(tmp_path)[0].infos)


def test_a_damaged_text_is_left_out_unless_most_are(tmp_path: Path) -> None:
    for name in "abc":
        (tmp_path / f"{name}.txt").write_bytes(b"M\xfcller" if name == "b" else b"Miller")
    assert [table["text"] for table in both(tmp_path)] == [["Miller"], ["Miller"]]
    (tmp_path / "c.txt").write_bytes(b"M\xfcller")
    with pytest.raises(ConfigError, match=r"2 of the 3 samples.*b\.txt: byte 0xfc is not UTF-8"):
        both(tmp_path)


def tables_for(source: str, folder: Path, classes=()) -> tuple:
    bundle = CodeBundle("model.py", (SourceFile("model.py", source.encode()),), classes=classes)
    return read_for_job(LocalData(str(folder), holdout=0.3), bundle, is_recipe=False)


@pytest.mark.parametrize("source", ['table["path"]', 'table["path"], {"image": 1}, dataset'])
@pytest.mark.parametrize(
    ("image", "mask"),
    [
        ("images/{}.png", "masks/{}.png"),
        ("JPEGImages/{}.jpg", "SegmentationClass/{}.png"),
        ("img/scan_{}.tif", "truth/scan_{}_mask.tif"),
        ("case-{}/image.png", "case-{}/mask.png"),
    ],
)
def test_an_image_and_its_mask_are_paths_on_one_side(source, image, mask, tmp_path: Path) -> None:
    for number in range(20):
        for name, mode in ((image, "RGB"), (mask, "I;16")):
            (path := tmp_path / name.format(number)).parent.mkdir(exist_ok=True)
            Image.new(mode, (2, 2)).save(path)
    sides = [{*table["path"]} for table in tables_for(source, tmp_path)]
    assert [*map(len, sides)] == [28, 12]
    for number in range(20):
        assert any({str(tmp_path / pattern.format(number)) for pattern in (image, mask)} <= side for side in sides)


def test_advice_on_a_folder_with_masks_can_be_followed(tmp_path: Path) -> None:
    for name in ("train/images/1", "train/masks/1", "val/images/2", "val/masks/2"):
        (path := tmp_path / f"{name}.png").parent.mkdir(parents=True)
        Image.new("L", (2, 2)).save(path)
    with pytest.raises(ConfigError, match=r'classes = .*images.*table\["path"\]'):
        tables_for('table["image"]', tmp_path)
    for classes in ((), (Classes("label", ("images", "masks")),)):
        held = tables_for('table["path"]', tmp_path, classes)[1]
        assert held["path"] == [str(tmp_path / f"val/{kind}/2.png") for kind in ("images", "masks")]


def make_files(folder: Path, names) -> None:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)


def names_of(table: ColumnTable, folder: Path) -> list[str]:
    return table["text"] if "text" in table else [str(Path(path).relative_to(folder)) for path in table["path"]]


@pytest.mark.parametrize("suffix", ["bin", "parquet", "csv", "jsonl", "txt"])
@pytest.mark.parametrize("wants_paths", [False, True])
def test_train_and_val_keep_their_roles_in_every_format(suffix, wants_paths, tmp_path: Path) -> None:
    trained, held = ([f"{role}/{at}.{suffix}" for at in range(4)] for role in ("train", "val"))
    make_files(tmp_path, [*trained, *held, f"test/0.{suffix}"])
    tables = read_local_data(LocalData(str(tmp_path)), {}, wants_paths=wants_paths, may_want_paths=wants_paths)
    assert [names_of(table, tmp_path) for table in tables] == [trained, held]


@pytest.mark.parametrize(
    ("trained", "held"),
    [
        (["0.bin", "1.bin", "2.bin"], ["validation/0.bin", "validation/1.bin"]),
        (["de/train/0.bin", "en/train/0.bin"], ["de/val/0.bin", "en/val/0.bin"]),
        (["meta.json", "train.bin"], ["val.bin"]),
        (["train-00000.parquet", "train-00001.parquet"], ["validation-00000.parquet", "validation-00001.parquet"]),
        (["train.txt"], ["valid.txt"]),
    ],
)
def test_files_for_validation_are_found_in_other_layouts(trained, held, tmp_path: Path) -> None:
    make_files(tmp_path, [*trained, *held])
    for part in range(3):  # also if some pretended site has none of its own
        tables = read_local_data(LocalData(str(tmp_path), part=part, parts=3), {})
        assert {*names_of(tables[0], tmp_path)} <= {*trained}
        assert {*names_of(tables[1], tmp_path)} <= {*held}
        assert all(table.count for table in tables)
    assert [names_of(table, tmp_path) for table in both(tmp_path, {})] == [trained, held]


def test_a_val_folder_inside_each_class_is_held_out(tmp_path: Path) -> None:
    for name in ("cat", "dog"):
        for at in range(2):
            save(tmp_path / name / "train" / f"{at}.png", 1)
            save(tmp_path / name / "val" / f"{at}.png", 2)
    assert [table["image"].unique().tolist() for table in both(tmp_path)] == [[1], [2]]


def test_a_val_folder_does_not_divide_a_group(tmp_path: Path) -> None:
    make_files(tmp_path, [f"person-{at}/{role}/0.bin" for at in range(4) for role in ("train", "val")])
    held = read_local_data(LocalData(str(tmp_path)), {}, group_column="folder")[1]
    assert [name.split("/")[1] for name in names_of(held, tmp_path)] == ["train", "val"]


def test_a_running_job_keeps_the_rows_that_it_had_before_val_was_recognised(tmp_path: Path, monkeypatch) -> None:
    make_files(tmp_path, [f"{role}/{at}.bin" for role in ("train", "val") for at in range(5)])
    data = LocalData(str(tmp_path))
    with monkeypatch.context() as released:
        released.setattr("agent.workers.data.folders.with_roles", lambda samples, **_: samples)
        before = read_local_data(data, {}, rows=(rows := JobRows(data)))
    after = read_local_data(data, {}, rows=JobRows(data, rows.packed()))
    assert [table["path"] for table in after] == [table["path"] for table in before]
