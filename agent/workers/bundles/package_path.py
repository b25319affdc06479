"""Lets the code of a job or model import the packages that it brings."""

import ctypes
import sys
from pathlib import Path

from agent.drivers.system.file_descriptors import lock_folder
from agent.logic.bundles.fixed_packages import FIXED

INSTALLED = ("site-packages", "dist-packages")
OPENMP = Path(sys.base_prefix, "lib", "libgomp.so.1")
"""LightGBM's wheel expects this library from the system. Small systems lack it, so the Debian package has a copy.

That lies beside Python's own libraries, which the sandbox lets a worker read.
"""


def add_packages(folder: Path) -> None:
    """Look for packages in ``folder`` before those installed at this site, but after Python's own.

    The folder stays locked until this process ends, so that it is not deleted
    (``agent.drivers.processes.unpacked_wheels``).
    """
    lock_folder(folder, is_shared=True)
    _forget_replaced(folder)
    if (folder / "lightgbm").is_dir() and OPENMP.is_file():
        ctypes.CDLL(str(OPENMP))
    installed = (at for at, path in enumerate(sys.path) if path.rstrip("/").endswith(INSTALLED))
    sys.path.insert(next(installed, len(sys.path)), str(folder))


def _forget_replaced(folder: Path) -> None:
    """Have the next import load the brought version of a package that this process, or its parent, has loaded.

    Modules that have imported the site's version keep it.
    """
    from importlib.metadata import distributions  # noqa: PLC0415 - workers without packages start sooner

    replaced = {
        file.parts[0].partition(".")[0]
        for brought in distributions(path=[str(folder)])
        if any(own.version != brought.version for own in distributions(name=brought.name))
        for file in brought.files or ()
    } - {*FIXED.values(), *sys.stdlib_module_names}
    for name in [name for name in sys.modules if name.partition(".")[0] in replaced]:
        del sys.modules[name]
