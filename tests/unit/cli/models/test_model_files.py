"""The files of a model are found beside each other, in a folder or in a ZIP archive."""

import zipfile
from pathlib import Path

import numpy as np
import onnx
import pytest
from onnx import TensorProto, helper, numpy_helper

from agent.cli.models.model_files import opened
from agent.foundation.errors import UsageError


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A folder with a graph and 4 KiB of weights in ``m.onnx.data``."""
    made = helper.make_graph(
        [helper.make_node("Add", ["x", "w"], ["y"])],
        "g",
        [helper.make_tensor_value_info("x", TensorProto.FLOAT, [1024])],
        [helper.make_tensor_value_info("y", TensorProto.FLOAT, [1024])],
        [numpy_helper.from_array(np.ones(1024, np.float32), "w")],
    )
    folder = tmp_path / "model"
    folder.mkdir()
    onnx.save_model(helper.make_model(made), folder / "m.onnx", save_as_external_data=True, location="m.onnx.data")
    return folder


def archive(folder: Path, prefix: str = "") -> Path:
    path = folder.with_suffix(".zip")
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as made:
        for file in folder.iterdir():
            made.write(file, prefix + file.name)
        made.writestr("__MACOSX/._m.onnx", b"left by macOS")
    return path


def sizes(path: Path) -> list[int]:
    with opened(path) as files:
        assert all(file.digest() == file.digest() for file in files), "it can be read again"
        return [file.bytes for file in files]


def test_a_graph_and_its_weights_are_found_together(folder: Path) -> None:
    expected = [(folder / "m.onnx").stat().st_size, 4096]
    for path in (folder / "m.onnx", folder, archive(folder), archive(folder, "model/")):
        assert sizes(path) == expected, path
    onnx.save_model(onnx.load(folder / "m.onnx"), folder / "m.onnx")
    (folder / "m.onnx.data").unlink()
    whole = [(folder / "m.onnx").stat().st_size]
    assert sizes(folder) == sizes(archive(folder)) == whole


def shorten(data: Path) -> None:
    data.write_bytes(data.read_bytes()[:-1])


def link(data: Path) -> None:
    data.rename(data.with_name("other"))
    data.symlink_to("other")


@pytest.mark.parametrize(
    ("spoil", "told"),
    [
        (Path.unlink, "there is no m.onnx.data beside it"),
        (shorten, "it has 4,095 bytes, and the weights end at byte 4,096"),
        (lambda data: data.write_text("version https://git-lfs.github.com/spec/v1"), "git lfs pull"),
    ],
)
def test_a_second_file_that_is_missing_or_wrong_is_named(folder: Path, spoil, told: str) -> None:
    spoil(folder / "m.onnx.data")
    for path in (folder, archive(folder)):
        with pytest.raises(UsageError) as caught:
            sizes(path)
        assert told in str(caught.value)
        assert "m.onnx" in str(caught.value)


def test_no_link_leads_to_another_file(folder: Path) -> None:
    link(folder / "m.onnx.data")
    with pytest.raises(UsageError, match="is a symbolic link"):
        sizes(folder)


def test_a_model_in_the_cache_of_hugging_face_is_found(folder: Path, tmp_path: Path) -> None:
    """As ``hf_hub_download`` leaves it."""
    revision = tmp_path / "models--a--b/snapshots/0123/onnx"
    blobs = tmp_path / "models--a--b/blobs"
    revision.mkdir(parents=True)
    blobs.mkdir()
    for number, name in enumerate(("m.onnx", "m.onnx.data")):
        (folder / name).rename(blobs / f"{number:064x}")
        (revision / name).symlink_to(f"../../../blobs/{number:064x}")
    assert sizes(revision / "m.onnx")[1] == 4096
    (revision / "m.onnx.data").unlink()
    (revision / "m.onnx.data").symlink_to(f"../../../../elsewhere/{1:064x}")
    with pytest.raises(UsageError, match="is a symbolic link"):
        sizes(revision / "m.onnx")


def test_a_damaged_archive_is_told(folder: Path) -> None:
    path = archive(folder)
    content = path.read_bytes()
    at = content.index(b"m.onnx.data") + 20
    path.write_bytes(content[:at] + bytes([content[at] ^ 255]) + content[at + 1 :])
    with pytest.raises(UsageError, match="cannot be read"):
        sizes(path)
