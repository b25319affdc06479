"""The limit of open files. Outside systemd, a process usually starts with 1,024 and may raise that itself."""

import resource
from typing import Final

OPEN_FILES_WANTED: Final = 65536
"""As in the systemd unit."""


def raise_open_files() -> None:
    """Let this process open as many files as its hard limit allows, up to ``OPEN_FILES_WANTED``."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, OPEN_FILES_WANTED)), hard))


def fit_open_files(wanted: int, least: int) -> int:
    """Return how many connections of one kind may be open: a quarter of the files, within these bounds."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return min(wanted, max(least, soft // 4))
