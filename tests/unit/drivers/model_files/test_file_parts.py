"""Parts of files, read as one."""

import os
import random

import pytest

from agent.drivers.model_files.file_parts import FileOfParts, FilePart


def test_any_range_has_the_bytes_of_the_joined_file(tmp_path):
    rng, path = random.Random(1), tmp_path / "file"
    path.write_bytes(content := rng.randbytes(100))
    places = [(40, 90), (7, 7), (0, 50), (100, 100)]
    for head in (b"", b"head"):
        whole = FileOfParts(head, [FilePart(path, *place) for place in places])
        wanted = head + content[40:90] + content[:50]
        for start in range(len(wanted) + 2):
            with whole.open() as file:
                file.seek(start)
                assert file.read(length := rng.randrange(120)) == wanted[start : start + length]
                assert file.seek(0, os.SEEK_END) == whole.size == len(wanted)


def test_a_file_that_has_become_shorter_is_an_error(tmp_path):
    (tmp_path / "file").write_bytes(b"abc")
    with FileOfParts(b"", [FilePart(tmp_path / "file", 0, 4)]).open() as file, pytest.raises(OSError, match="shorter"):
        file.read()
