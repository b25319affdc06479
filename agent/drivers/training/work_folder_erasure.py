"""Deletes the files of a job that may have rows. Code can write a row in any form, so none is searched."""

import re
import shutil
from pathlib import Path
from typing import Final

_FOLDERS: Final = ("work", "work.serving", "work.reader", "part-*", "incoming")
"""Those to which processes with rows write, here or at a launcher's hosts."""
_WEIGHTS: Final = re.compile(r"(control|personal)-\d+|(initial|update-\d+)\.safetensors")
"""Results of finished rounds, which the job cannot compute again."""


def erase_work(job_folder: Path) -> None:
    """Delete shards, checkpoints and what the job's code has written. No trainer of the job may run."""
    for path in [path for pattern in _FOLDERS for path in job_folder.glob(f"{pattern}/*")]:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        elif not _WEIGHTS.fullmatch(path.name):
            path.unlink(missing_ok=True)
