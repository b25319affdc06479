"""Copies of the deployments in ``examples`` whose sites and commands are forked, like those of other tests."""

import shutil
import sys
from pathlib import Path

from daemon_cluster import ROOT
from preloaded import preloaded


def copy_examples(folder: Path, *names: str) -> Path:
    """Copy these examples into ``folder``. Return the program that is their ``atoll``, which also runs Python files."""
    preloaded(for_sites=True)
    for name in names:
        shutil.copytree(ROOT / "examples" / name, folder / name)
    atoll = folder / "atoll"
    atoll.write_text(f'#!/bin/sh\nexec {sys.executable} -S -E {ROOT}/tests/process/preloaded_command.py "$@"\n')
    atoll.chmod(0o755)
    local_fleet = (ROOT / "examples/local_fleet.py").read_text()
    (folder / "local_fleet.py").write_text(f"{local_fleet}ATOLL = {str(atoll)!r}\n")
    return atoll
