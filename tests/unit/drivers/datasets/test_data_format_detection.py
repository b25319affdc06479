import gzip
from pathlib import Path

import pytest

from agent.drivers.datasets.data_format_detection import Format, FormatUnsupported, format_of


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (b"SQLite format 3\0 and pages", Format.SQLITE),
        (b"PAR1 and columns", Format.PARQUET),
        (b'\n {"age": 34}\n', Format.JSON),
        ('[{"age": 34}]'.encode("utf-16"), Format.JSON),
        (gzip.compress(b'{"age": 34}\n', mtime=0), Format.JSON),
        (gzip.compress(b"age;bmi\n34;22,5\n", mtime=0), Format.DELIMITED),
        (b"", Format.DELIMITED),
    ],
)
def test_files_are_known_by_their_content(content: bytes, expected: Format, tmp_path: Path) -> None:
    (tmp_path / "data").write_bytes(content)
    assert format_of(tmp_path / "data") is expected


def test_a_comment_above_json_does_not_make_it_delimited_text(tmp_path: Path) -> None:
    (tmp_path / "data.JSONL").write_text('// exported\n{"age": 34}\n')
    assert format_of(tmp_path / "data.JSONL") is Format.JSON


def test_a_damaged_workbook_is_refused_with_what_to_do(tmp_path: Path) -> None:
    (tmp_path / "visits.xlsx").write_bytes(b"PK\3\4 and a workbook")
    with pytest.raises(FormatUnsupported, match=r"damaged workbook.*Save as, CSV UTF-8"):
        format_of(tmp_path / "visits.xlsx")


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (["train-images-idx3-ubyte", "train-labels-idx1-ubyte"], Format.IDX),
        (["a.png", "b.JPG", ".DS_Store"], Format.IMAGES),
        (["cat/a.png", "dog/b.png", "labels.csv"], Format.IMAGES),
        (["a.txt", "b.txt"], Format.TEXTS),
        (["a.png", "b.txt"], Format.FILES),
        ([], Format.FILES),
    ],
)
def test_folders_are_known_by_their_files(names, expected, tmp_path: Path) -> None:
    for name in names:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    assert format_of(tmp_path) is expected
