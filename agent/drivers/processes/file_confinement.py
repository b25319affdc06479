"""Whether this system can confine workers to files: by Landlock, or else by a mount namespace."""

import functools
import subprocess

from agent.drivers.processes.landlock_version import landlock_abi
from agent.drivers.system.python_command import module_command, without_python_settings

TRIAL_S = 60.0
"""Python starts within a second, but a small board may be very busy while it boots."""


def can_confine_files() -> bool:
    """Return whether either way works."""
    return bool(landlock_abi()) or not why_no_mount_namespace()


@functools.cache
def why_no_mount_namespace() -> str:
    """Try a mount namespace in a new process; return why it fails, or nothing."""
    command = module_command("agent.workers.sandbox.mount_namespace")
    try:
        done = subprocess.run(
            command, env=without_python_settings(), cwd="/", capture_output=True, timeout=TRIAL_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error)
    said = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
    return (said or f"exit status {done.returncode}") if done.returncode else ""
