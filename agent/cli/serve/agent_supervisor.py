"""Runs the local site's agent until its last user has gone, even if that user was killed.

Arguments: the site's folder, the descriptor of its running lock, and temporary folders to remove at the end. The
agent's exit status is left in the lock's file.
"""

import os
import shutil
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

from agent.cli.shared.local_site_folder import LocalSiteFolder
from agent.drivers.processes.blocking_channel import exit_with_parent
from agent.drivers.system.file_locks import FileLock
from agent.drivers.system.python_command import module_command

STOP_STEP_S = 5.0
"""Time for the requests in progress, and then for closing; an idle site needs a fraction of it."""


def keep(folder: LocalSiteFolder, running_lock: int, temporary: list[str]) -> None:
    """Start the agent, and return when it and its children have ended."""
    agent = subprocess.Popen(
        module_command("agent", "run", "--config", str(folder.config)),
        preexec_fn=exit_with_parent,  # noqa: PLW1509 - there is no other thread yet
        process_group=0,
    )
    signal.signal(signal.SIGTERM, lambda *_: agent.terminate())
    threading.Thread(target=_stop_when_unused, args=(folder, agent), daemon=True).start()
    status = agent.wait()
    with suppress(ProcessLookupError):
        os.killpg(agent.pid, signal.SIGKILL)  # what a crash has left
    folder.config.unlink(missing_ok=True)
    for path in temporary:
        shutil.rmtree(path, ignore_errors=True)
    os.write(running_lock, str(status).encode())
    os.close(running_lock)  # before the users' lock, so that the next user finds no site


def _stop_when_unused(folder: LocalSiteFolder, agent: subprocess.Popen[bytes]) -> None:
    FileLock(folder.users_lock)  # never released, so that a new user waits for this site's end
    # The second signal tells the agent not to wait for requests.
    for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGKILL):
        agent.send_signal(number)
        with suppress(subprocess.TimeoutExpired):
            agent.wait(STOP_STEP_S)


if __name__ == "__main__":
    keep(LocalSiteFolder(Path(sys.argv[1])), int(sys.argv[2]), sys.argv[3:])
