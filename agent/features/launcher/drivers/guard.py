"""Runs the launcher for one attempt, and cleans up after it, also if the agent is killed.

``python -m agent.features.launcher.drivers.guard FOLDER COMMAND...``. The agent sends each new phase as a line to
standard input. This process repeats the phase in a file every second, from which the ranks know that the agent is
alive. When the input ends, the launcher is cancelled and the folder deleted.
"""

import os
import select
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final

from agent.features.launcher.logic.launched_ranks import DONE, ENDED, PHASE, WAIT

LOOK_S: Final = 0.2
BEAT_LOOKS: Final = 5
FINISH_S_MAX: Final = 30.0
"""Time for the launcher to end by itself after a success, so that the engine does not record a cancellation."""
CANCEL_S_MAX: Final = 30.0
"""Time for the launcher to cancel the ranks, for which it may have to ask a busy engine."""
DELETE_TRIES: Final = 30
"""NFS keeps a deleted file as long as a process of the same host has it open."""
NOT_STARTED: Final = 127
"""The status that a shell gives to a command that it cannot find."""


def main() -> None:
    """Guard one attempt."""
    folder, command = Path(sys.argv[1]), sys.argv[2:]
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    launcher = None
    try:
        try:
            launcher = subprocess.Popen(command, stdin=subprocess.DEVNULL, process_group=0)
        except OSError as error:
            sys.stderr.write(f"cannot run {command[0]}: {error.strerror}\n")
        _relay_phases(folder / PHASE, launcher)
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        if launcher is not None and launcher.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(launcher.pid, signal.SIGTERM)
        _delete(folder)  # the ranks also end when it is gone
        if launcher is not None:
            try:
                launcher.wait(CANCEL_S_MAX)
            except subprocess.TimeoutExpired:
                os.killpg(launcher.pid, signal.SIGKILL)


def _relay_phases(file: Path, launcher: subprocess.Popen[bytes] | None) -> None:
    phase, written, given = WAIT, "", sys.stdin.fileno()
    for look in count():
        status = NOT_STARTED if launcher is None else launcher.poll()
        text = f"{phase} {look // BEAT_LOOKS}\n" if status is None else f"{ENDED} {status}\n"
        if text != written:
            with os.fdopen(os.open(file, os.O_WRONLY | os.O_TRUNC | os.O_NOFOLLOW | os.O_NONBLOCK), "w") as opened:
                opened.write(written := text)
        if phase == DONE and launcher is not None:
            with suppress(subprocess.TimeoutExpired):
                launcher.wait(FINISH_S_MAX)
            return
        if select.select([given], [], [], LOOK_S)[0]:
            if not (lines := os.read(given, select.PIPE_BUF).decode().split()):
                return
            phase = lines[-1]


def _delete(folder: Path) -> None:
    for _ in range(DELETE_TRIES):
        shutil.rmtree(folder, ignore_errors=True)
        if not folder.exists():
            return
        time.sleep(1.0)


if __name__ == "__main__":
    main()
