"""Commands read text files in the encodings in which editors save them."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from agent.cli.shared.text_files import open_text, read_line
from agent.foundation.errors import UsageError


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_a_line_is_taken_while_its_pipe_stays_open(encoding: str) -> None:
    read, write = os.pipe()
    try:
        # In UTF-16, Ċ has the byte of a line's end.
        os.write(write, "\n \nĊa line\r\n".encode(encoding))
        assert read_line(Path(f"/proc/self/fd/{read}"), 1000) == "Ċa line"
    finally:
        os.close(read)
        os.close(write)


def test_a_line_that_never_ends_is_refused() -> None:
    with pytest.raises(UsageError, match="too long"):
        read_line(Path("/dev/zero"), 1000)


def test_a_pipe_is_read_from_its_beginning() -> None:
    """``atoll audit verify <(gunzip -c log.gz)`` gives such a pipe."""
    code = "import sys; from pathlib import Path; from agent.cli.shared.text_files import open_text; "
    code += "print(len(open_text(Path('/dev/stdin')).read()))"
    text = "\ufeff" + "entry\r\n" * 5000
    done = subprocess.run([sys.executable, "-c", code], input=text.encode("utf-16-le"), capture_output=True, check=True)
    assert done.stdout == b"30000\n"


def test_a_long_text_is_read_however_it_was_saved(tmp_path: Path) -> None:
    path = tmp_path / "log"
    path.write_bytes("größer\r\nzwei\r\n".encode("utf-16"))
    with open_text(path) as file:
        assert file.readlines() == ["größer\n", "zwei\n"]
