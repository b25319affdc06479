"""Which files a push of a GGUF model opens."""

import os
import shutil
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from agent.features.model_servers.cli.gguf_files import check_sizes, is_gguf, open_gguf
from agent.foundation.errors import UsageError
from agent.wire.limits import BLOB_BYTES_MAX
from tests.unit.workers.tiny_gguf_models import generator, projector

PARTS = [f"m-0000{n}-of-00003.gguf" for n in (1, 2, 3)]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    generator(tmp_path / "m.gguf", part_tensors=30)
    projector(tmp_path / "mmproj.gguf")
    return tmp_path


def names(path: Path, given: Path | None = None) -> list[str]:
    with ExitStack() as stack:
        return [Path(file.name).name for file in open_gguf(path, given, stack)]


def test_any_part_stands_for_all_and_a_folder_also_for_its_projector(folder: Path) -> None:
    assert names(folder / PARTS[1]) == PARTS
    with_projector = [PARTS[0], "mmproj.gguf", *PARTS[1:]]
    assert names(folder) == names(folder / PARTS[0], folder / "mmproj.gguf") == with_projector


def test_a_folder_with_another_kind_of_model_is_pushed_as_that(folder: Path) -> None:
    os.mkfifo(folder / "pipe")
    assert (is_gguf(folder), is_gguf(folder / PARTS[0]), is_gguf(folder / "pipe")) == (True, True, False)
    (folder / "model.safetensors").touch()
    assert not is_gguf(folder)


def test_a_missing_or_foreign_part_is_named(folder: Path) -> None:
    (folder / PARTS[2]).unlink()
    with pytest.raises(UsageError, match=f"3 parts, and not all are there; .* lacks {PARTS[2]}"):
        names(folder)
    shutil.copy(folder / PARTS[1], folder / PARTS[2])
    with pytest.raises(UsageError, match="do not belong together"):
        names(folder)
    with pytest.raises(UsageError, match="part 1 of 3, but its name does not say so"):
        names((folder / PARTS[0]).rename(folder / "first.gguf"))


def test_nothing_is_guessed_among_several_models_or_projectors(folder: Path) -> None:
    other = projector(folder / "mmproj-q8.gguf")
    with pytest.raises(UsageError, match=r"several projectors; it has mmproj-q8\.gguf, mmproj\.gguf"):
        names(folder)
    assert names(folder, other)[1] == other.name
    generator(folder / "other.gguf")
    with pytest.raises(UsageError, match="does not have exactly one model"):
        names(folder, other)


def test_model_and_projector_cannot_be_confused(folder: Path) -> None:
    with pytest.raises(UsageError, match="is a projector, not a model"):
        names(folder / "mmproj.gguf")
    with pytest.raises(UsageError, match="is not a projector; its architecture is gemma3"):
        names(folder / PARTS[0], folder / PARTS[0])
    (folder / "secret").write_text("not for upload")
    with pytest.raises(UsageError, match="it is not a GGUF file"):
        names(folder / PARTS[0], folder / "secret")


def test_a_file_beyond_the_limit_is_to_be_split(folder: Path) -> None:
    with ExitStack() as stack:
        first, *others = open_gguf(folder, None, stack)
        check_sizes((replace(first, bytes=BLOB_BYTES_MAX), *others))
        with pytest.raises(UsageError, match="llama-gguf-split --split-max-size"):
            check_sizes((replace(first, bytes=BLOB_BYTES_MAX + 1), *others))
