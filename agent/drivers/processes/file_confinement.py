"""Whether this system can confine workers to files: by Landlock, or else by a mount namespace."""

import functools

from agent.drivers.processes.landlock_version import landlock_abi
from agent.drivers.system.python_command import module_command
from agent.drivers.system.short_process import run_process

TRIAL_S = 60.0
"""Python starts within a second, but a small board may read its memory card slowly while it boots."""
ENGINES_DROP_IN = "the drop-in with-engines.conf (docs/operate/install.md)"
ALLOW_ISOLATION = f"allow user namespaces (docs/operate/platforms.md); under systemd, install {ENGINES_DROP_IN}"


def can_confine_files() -> bool:
    """Return whether either way works."""
    return bool(landlock_abi()) or not why_no_mount_namespace()


@functools.cache
def why_no_mount_namespace() -> str:
    """Try a mount namespace in a new process; return why it fails, or nothing."""
    return run_process(module_command("agent.workers.sandbox.mount_namespace"), TRIAL_S, cwd="/").reason


def why_no_isolation() -> str:
    """Try the namespaces of a Python engine in a new process; return why they fail, or nothing."""
    return run_process(module_command("agent.workers.sandbox.isolated_processes"), TRIAL_S, cwd="/").reason


def why_no_job_network(*, has_nccl: bool) -> str:
    """Try the namespaces of a job with several processes in a new process; return why they fail, or nothing."""
    command = [*module_command("agent.workers.sandbox.job_network_namespace"), *["--nccl"] * has_nccl]
    return run_process(command, TRIAL_S, cwd="/").reason
