"""``agent.cli.shared.unexpected_errors``: what the system or the installation refuses, in terms of what to do."""

import errno
import os

import pytest

from agent.cli.shared.unexpected_errors import explained
from agent.foundation.errors import Busy


def test_an_error_of_ours_stays_as_it_is() -> None:
    error = Busy("busy")
    assert explained(error) is error


@pytest.mark.parametrize(
    ("number", "mend"), [(errno.EACCES, "sudo"), (errno.EROFS, "mount"), (errno.ENOSPC, "free"), (errno.EIO, "disk")]
)
def test_what_the_system_refuses_names_the_file_and_a_remedy(number: int, mend: str) -> None:
    found = explained(OSError(number, os.strerror(number), "/srv/x"))
    assert (found.what, found.why) == ("/srv/x cannot be used", os.strerror(number))
    assert mend in found.mend


def test_an_output_that_is_full_is_no_file() -> None:
    assert explained(OSError(errno.ENOSPC, "full")).what == "the output cannot be written"


def test_a_missing_package_is_named() -> None:
    found = explained(ModuleNotFoundError("No module named 'rich.table'", name="rich.table"))
    assert found.what == "the Python package rich is missing"
    assert "install" in found.mend


def test_a_package_that_does_not_load_says_why() -> None:
    found = explained(ImportError("libgomp.so.1: cannot open shared object file", name="x"))
    assert "cannot be loaded" in found.what
    assert "libgomp" in found.why


def test_a_defect_says_what_to_report() -> None:
    found = explained(KeyError("name"))
    assert "defect" in found.what
    assert "KeyError" in found.why
    assert "ATOLL_TRACEBACK=1" in found.mend
