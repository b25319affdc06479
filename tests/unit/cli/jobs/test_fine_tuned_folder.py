"""The archive of a result comes from a job's code, so only plain files of a model leave it."""

import io
import tarfile

import pytest

from agent.cli.jobs.fine_tuned_folder import unpack_folder
from agent.foundation.errors import Malformed


def archive(folder, *names, kind=tarfile.REGTYPE):
    with tarfile.open(folder / "tar", "w") as out:
        for name in names:
            entry = tarfile.TarInfo(name)
            entry.type, entry.size = kind, 2 * (kind == tarfile.REGTYPE)
            out.addfile(entry, io.BytesIO(b"{}"))
    return folder / "tar"


def test_an_earlier_result_is_replaced_completely(tmp_path) -> None:
    unpack_folder(archive(tmp_path, "chat_template.jinja"), tmp_path / "out")
    unpack_folder(archive(tmp_path, "config.json", "adapter/a.safetensors"), tmp_path / "out")
    assert sorted(path.name for path in tmp_path.rglob("*")) == [
        "a.safetensors",
        "adapter",
        "config.json",
        "out",
        "tar",
    ]


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("../a.json", tarfile.REGTYPE),
        ("modeling.py", tarfile.REGTYPE),
        ("pytorch_model.bin", tarfile.REGTYPE),
        ("a.json", tarfile.SYMTYPE),
    ],
)
def test_other_files_are_refused(tmp_path, name, kind) -> None:
    with pytest.raises(Malformed, match="into its result"):
        unpack_folder(archive(tmp_path, name, kind=kind), tmp_path / "out")
    assert [path.name for path in tmp_path.iterdir()] == ["tar"]


def test_a_header_of_an_impossible_size_is_refused(tmp_path) -> None:
    entry = tarfile.TarInfo("a.json")
    entry.type, entry.size = tarfile.XHDTYPE, 1 << 60
    (tmp_path / "tar").write_bytes(entry.tobuf(tarfile.GNU_FORMAT))
    with pytest.raises(Malformed, match="impossible size"):
        unpack_folder(tmp_path / "tar", tmp_path / "out")
