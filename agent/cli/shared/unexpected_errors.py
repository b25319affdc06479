"""Turns unexpected exceptions of a command into errors that say what, why and how to fix it.

Commands raise ``AtollError`` for what they expect. This is for the rest: a file without permission, a full
or read-only disk, a package that is missing, and a defect, also without a traceback.
"""

import errno
import os
import sys
import traceback
from pathlib import Path

from agent.drivers.system.extras import extra_with, install_advice
from agent.foundation.errors import AtollError

TRACEBACK = "ATOLL_TRACEBACK"
"""Environment variable: set to anything, it shows where in the program a defect is."""
INSTALL_AGAIN = "install the agent again, with this Python: see docs/operate/install.md"

_PERMISSION = "run the command as root (sudo) or as the user that runs the agent"
_MENDS = {
    errno.EACCES: _PERMISSION,
    errno.EPERM: _PERMISSION,
    errno.EROFS: "remount that file system read-write, or choose a path on another one",
    errno.ENOSPC: "free space there (`df -h` shows how much there is), then run the command again",
    errno.EDQUOT: "this user's quota is used up: free space, then run the command again",
    errno.EMFILE: "allow this user more open files (ulimit -n)",
    errno.EIO: "check that disk (dmesg, smartctl)",
}


def explained(error: Exception) -> AtollError:
    """``error`` in terms of what to do."""
    match error:
        case AtollError():
            return error
        case ImportError():
            return _missing(error)
        case OSError():
            return _refused_by_system(error)
        case MemoryError():
            return AtollError(
                "there is not enough memory for this command",
                mend="end other programs, or give this one more (ulimit -v, MemoryMax=)",
            )
        case _:
            return _defect(error)


def _defect(error: Exception) -> AtollError:
    frame = traceback.extract_tb(error.__traceback__)[-1:]
    place = "".join(f" at {Path(call.filename).name}:{call.lineno}" for call in frame)
    return AtollError(
        "the command failed because of a defect in Atoll",
        why=f"{type(error).__name__}{place}: {error}",
        mend=f"run it again with {TRACEBACK}=1 in the environment, and report what it prints",
    )


def show_traceback(error: BaseException) -> None:
    """On stderr, if the environment asks for it."""
    if os.environ.get(TRACEBACK):
        traceback.print_exception(error, file=sys.stderr)


def _missing(error: ImportError) -> AtollError:
    package = (error.name or "").partition(".")[0]
    if isinstance(error, ModuleNotFoundError) and package:
        what = f"the Python package {package} is missing"
    else:
        what = f"the Python package {package or 'of this command'} cannot be loaded"
    extra = extra_with(package)
    return AtollError(what, why=f"{error} ({sys.executable})", mend=install_advice(extra) if extra else INSTALL_AGAIN)


def _refused_by_system(error: OSError) -> AtollError:
    paths = [str(path) for path in (error.filename, error.filename2) if isinstance(path, (str, bytes))]
    why = error.strerror or str(error) or type(error).__name__
    what = f"{' and '.join(paths)} cannot be used"
    if not paths:
        is_output = error.errno in {errno.ENOSPC, errno.EROFS, errno.EDQUOT, errno.EIO}
        what = "the output cannot be written" if is_output else "the operating system refused an operation"
    return AtollError(what, why=why, mend=_MENDS.get(error.errno or 0, "`atoll doctor` looks for the cause"))
