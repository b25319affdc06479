"""``packaging/container_image.py``: what it takes from Debian."""

import subprocess
import sys
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).parents[2] / "packaging"))
from container_image import LIBRARIES, libraries

APT_GET = """#!/bin/sh
shift 2
for name; do
    [ -e "$TMPDIR/cut" ] && [ "$name" = tini ] && exit 100
    echo "$name" > "${name}_1_amd64.deb"
done
"""


def test_an_interrupted_download_begins_anew(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program, cut, folder = tmp_path / "apt-get", tmp_path / "cut", tmp_path / "libraries"
    program.write_text(APT_GET)
    program.chmod(0o755)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    cut.touch()
    with pytest.raises(subprocess.CalledProcessError):
        libraries(folder)
    cut.unlink()
    assert [path.read_text().strip() for path in libraries(folder)] == sorted(LIBRARIES)
    program.unlink()  # a second image needs no download
    assert len(libraries(folder)) == len(LIBRARIES)
