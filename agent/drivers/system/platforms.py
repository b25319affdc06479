"""The operating system. Sites need Linux; the commands that are used from a laptop also run on macOS and Windows."""

import os
import sys
from typing import Final

from agent.foundation.errors import UsageError

IS_LINUX: Final = sys.platform == "linux"
IS_WINDOWS: Final = sys.platform == "win32"
KILLED: Final = -9
"""The exit status of a process that SIGKILL has ended. Windows has no name for that signal."""


def require_linux(what: str, why: str, mend: str) -> None:
    """Raise ``UsageError`` on other systems; ``what`` needs Linux."""
    if not IS_LINUX:
        raise UsageError(f"{what} needs Linux", why=why, mend=mend)


def is_root() -> bool:
    """Return whether this process runs as root; never on Windows."""
    return sys.platform != "win32" and os.geteuid() == 0


def usable_processors() -> int:
    """Return the number of processors on which this process may run."""
    return len(os.sched_getaffinity(0)) if IS_LINUX else os.cpu_count() or 1


def has_screen() -> bool:
    """Return whether a program of this user can open a window."""
    return not IS_LINUX or bool({"DISPLAY", "WAYLAND_DISPLAY"} & os.environ.keys())
