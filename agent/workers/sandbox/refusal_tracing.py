"""Finds out which paths and system calls a sandbox refuses to a program, by running it under strace."""

import os
import re
import shutil
import tempfile
from collections.abc import Sequence
from typing import Final

from agent.drivers.processes.landlock_version import landlock_abi
from agent.drivers.system.short_process import run_process

TRACE_S_MAX: Final = 15.0
"""The program has just run, so its files are in memory."""
REFUSALS_SHOWN: Final = 5
"""The last ones are nearest to the failure; programs survive many that come before."""
_FAILED: Final = re.compile(r"^\d+ +(\w+)\((.*)\) += -1 (EACCES|EPERM|ENOENT) ", re.MULTILINE)
_PATH: Final = re.compile(r'"(/[^"]*)"')


def refusals(command: Sequence[str]) -> str:
    """Run a program that fails, and describe what it was refused; empty if nothing."""
    if not (strace := shutil.which("strace")):
        return "install strace, and this message will name what the sandbox refuses"
    with tempfile.NamedTemporaryFile("r", errors="replace") as log:
        done = run_process([strace, "-f", "-qq", "-Z", "-o", log.name, *command], TRACE_S_MAX, env=os.environ)
        if not (trace := log.read()):
            return f"strace cannot tell what the sandbox refuses ({done.reason})"
    found = [*dict.fromkeys(filter(None, (_refused(*match) for match in _FAILED.findall(trace))))][-REFUSALS_SHOWN:]
    return f"refused: {', '.join(found)}" if found else ""


def _refused(call: str, arguments: str, error: str) -> str:
    path = found[1] if (found := _PATH.search(arguments)) else ""
    if error == "ENOENT":  # a mount namespace hides a file instead of refusing it
        is_file = call.startswith("open") and "__pycache__" not in path  # Python makes these after it has missed them
        return path if is_file and not landlock_abi() and os.access(path, os.F_OK) else ""
    return path if path and error == "EACCES" else f"the system call {call}"
