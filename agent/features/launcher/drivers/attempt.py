"""One run of the operator's launcher: starts the ranks, and reads what they report.

The methods block on the shared folder, so the agent calls them in a thread.
"""

import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from agent.drivers.processes.job_logs import KEPT_BYTES
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.python_command import module_command
from agent.features.launcher.drivers.attempt_folder import AttemptFolder
from agent.features.launcher.logic.launched_ranks import (
    ENDED,
    LOG,
    MESSAGE_BYTES_MAX,
    ORDER,
    PHASE,
    STATE,
    WORK,
    HostsFailed,
    RankInstructions,
    RankState,
    RankWatch,
)
from agent.foundation.errors import Malformed
from agent.wire.messagepack_codec import pack, unpack

LOOK_S: Final = 0.2
"""Time between two looks at the ranks' files."""
RANK_PROGRAM: Final = (sys.executable, "-P", "-s", "-m", "agent.drivers.launcher_rank")


@dataclass(frozen=True, slots=True)
class Launcher:
    """How this site starts ranks on its hosts (``[training.launcher]``)."""

    command: tuple[str, ...]
    folder: Path
    processes: int
    threads: int
    wait_s: float
    is_open: bool
    """Approved code keeps the network."""
    environment: Mapping[str, str] = field(repr=False)
    samples_dir: Path
    """Where the site keeps collected samples. The hosts do not share that folder, so each attempt gets a copy."""

    def shared_paths(self, paths: Iterable[str]) -> tuple[str, ...]:
        """Return those paths of data sets that the hosts must have themselves."""
        return tuple(path for path in paths if not Path(path).is_relative_to(self.samples_dir))


class Attempt:
    """Call ``launch``, then ``has_started`` again and again, and in the end ``close``."""

    def __init__(self, launcher: Launcher, prefix: str, log: Path) -> None:
        """Make the folder, whose name begins with ``prefix``. The launcher's and the ranks' output go to ``log``.

        Raises:
            HostsFailed: the shared folder cannot be written.
        """
        try:
            self.folder = AttemptFolder(launcher.folder, prefix)
        except OSError as error:
            raise HostsFailed(f"cannot write to {launcher.folder}", why=error.strerror or "") from None
        self._launcher, self._log = launcher, log
        self._guard: subprocess.Popen[bytes] | None = None
        self._watch: RankWatch | None = None
        self._processes = 0
        self._printed: dict[int, int] = {}
        """How much of each rank's output has been read, bytes."""

    def close(self) -> None:
        """Let the guard cancel the ranks and delete their folder, without waiting for either."""
        for number in range(self._processes):
            self.copy_output(number)
        self.folder.close()
        if self._guard is None or self._guard.poll() is not None:
            shutil.rmtree(self.folder.path, ignore_errors=True)
        if self._guard is not None and self._guard.stdin is not None:
            self._guard.stdin.close()
            threading.Thread(target=self._guard.wait, daemon=True).start()

    def launch(self, order: RankInstructions, wait_s: float) -> None:
        """Run the launcher. The ranks that it starts wait for the phase ``GO``."""
        count, path = order.fork.rank.processes, self.folder.path
        (path / WORK).mkdir()
        with self.folder.create(ORDER) as file:
            file.write(pack(order))
        # NFS would remember for a while that a file is missing.
        for name in (PHASE, *(pattern.format(number) for pattern in (STATE, LOG) for number in range(count))):
            self.folder.create(name).close()
        command = [argument.replace("{processes}", str(count)) for argument in self._launcher.command]
        guard = module_command("agent.features.launcher.drivers.guard", str(path), *command, *RANK_PROGRAM, str(path))
        with self._log.open("ab") as log:
            # Not asyncio's kind of process, which is killed when the agent stops.
            self._guard = subprocess.Popen(
                guard,
                0,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                cwd="/",
                env=self._launcher.environment,
                process_group=0,
            )
        self._processes, self._watch = count, RankWatch(count, wait_s, monotonic_s())

    @property
    def states(self) -> Mapping[int, RankState]:
        """What each rank that has started has reported last."""
        return {} if self._watch is None else self._watch.states

    def has_started(self) -> bool:
        """Read the ranks' files; return whether all ranks run.

        Raises:
            AttemptFailed: the attempt cannot succeed any more.
        """
        assert self._guard is not None, "launched before"
        assert self._watch is not None, "launched before"
        status, states = self._guard.poll(), {}
        # The status first: the states that follow are then complete if the launcher has ended.
        with suppress(OSError, ValueError), self.folder.open(PHASE) as file:
            phase, _, rest = file.read(MESSAGE_BYTES_MAX).decode().partition(" ")
            status = int(rest) if phase == ENDED else status
        for number in range(self._processes):
            with suppress(OSError, Malformed), self.folder.open(STATE.format(number)) as file:  # it is being written
                states[number] = unpack(RankState, file.read(MESSAGE_BYTES_MAX), MESSAGE_BYTES_MAX)
        return self._watch.look(states, status, monotonic_s())

    def tell(self, phase: str) -> None:
        """Send the ranks a new phase."""
        assert self._guard is not None, "launched before"
        assert self._guard.stdin is not None, "it has a pipe"
        with suppress(BrokenPipeError):  # the next look finds that the guard has ended
            self._guard.stdin.write(f"{phase}\n".encode())

    def copy_output(self, number: int) -> None:
        """Append to the log what a rank has printed since the last call, or the end of that."""
        with suppress(OSError), self.folder.open(LOG.format(number)) as file, self._log.open("ab") as log:
            start = file.seek(max(self._printed.get(number, 0), file.seek(0, os.SEEK_END) - KEPT_BYTES))
            if text := file.read(KEPT_BYTES):
                log.write(f"rank {number} has printed:\n".encode() * bool(number) + text)
            self._printed[number] = start + len(text)


def delete_earlier_attempts(folder: Path, prefix: str) -> None:
    """Delete what a power cut has left of this site's attempts; ``prefix``: ``SITE-RUN-``, of the present run."""
    with suppress(OSError):
        for path in folder.glob(f"{prefix.partition('-')[0]}-*"):
            if not path.name.startswith(prefix):
                shutil.rmtree(path, ignore_errors=True)
