"""Finds out whether this machine has what ``torch.compile`` builds its kernels with."""

import shutil
import sysconfig
from pathlib import Path
from typing import Final

COMPILER_PATH: Final = "/usr/local/bin:/usr/bin:/bin"
"""Where a job's code looks for programs."""


def find_missing_tools() -> list[str]:
    """Return the names of what is missing. Inductor builds with g++, and Triton with gcc, both against Python."""
    missing = [name for name in ("gcc", "g++") if shutil.which(name, path=COMPILER_PATH) is None]
    has_headers = Path(sysconfig.get_path("include"), "Python.h").exists()
    return missing if has_headers else [*missing, "Python's headers"]
