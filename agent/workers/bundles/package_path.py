"""Lets the code of a job or model import the packages that it brings."""

import fcntl
import os
import sys
from pathlib import Path

INSTALLED = ("site-packages", "dist-packages")


def add_packages(folder: Path) -> None:
    """Look for packages in ``folder`` before those installed at this site, but after Python's own.

    The folder stays locked until this process ends, so that it is not deleted
    (``agent.drivers.processes.unpacked_wheels``).
    """
    fcntl.flock(os.open(folder, os.O_RDONLY), fcntl.LOCK_SH)
    installed = (at for at, path in enumerate(sys.path) if path.rstrip("/").endswith(INSTALLED))
    sys.path.insert(next(installed, len(sys.path)), str(folder))
