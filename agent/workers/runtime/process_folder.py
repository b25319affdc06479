"""A folder for the files of one worker, which the next worker removes if this one is killed."""

import os
import shutil
import tempfile
from pathlib import Path


def make_process_folder(parent: Path, prefix: str) -> Path:
    """Make this process's folder, and remove those that ended processes could not remove themselves."""
    for old in parent.glob(f"{prefix}*"):
        if not Path("/proc", old.name.removeprefix(prefix).partition("-")[0]).exists():
            shutil.rmtree(old, ignore_errors=True)
    return Path(tempfile.mkdtemp(prefix=f"{prefix}{os.getpid()}-", dir=parent))
