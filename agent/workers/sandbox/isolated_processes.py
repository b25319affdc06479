"""A tree of processes that has its own network, process ids and System V ids, and ends as a whole.

The process that makes the namespaces shares their network, but not their process ids. Its child is process 1 there.
When that one ends, the kernel kills all others, whatever their session, and reports its end only after theirs.

Run as a module, it tries all that, and exits with the reason if the system refuses.

Sources: pid_namespaces(7), ipc_namespaces(7), PR_SET_PDEATHSIG(2const).
"""

import ctypes
import os
import select
import signal
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from agent.drivers.processes.blocking_channel import exit_with_parent
from agent.drivers.system.linux_calls import pidfd_open, pidfd_send_signal
from agent.workers.sandbox import mount_namespace
from agent.workers.sandbox.job_network_namespace import start_loopback
from agent.workers.sandbox.system_call_filter import PR_SET_DUMPABLE
from agent.workers.sandbox.user_namespace import check, drop_capabilities

_CLONE_NEWIPC, _CLONE_NEWPID, _CLONE_NEWNET = 0x8000000, 0x20000000, 0x40000000
_CODE_BYTES_MAX: Final = 16

_libc = ctypes.CDLL(None, use_errno=True)


def make_namespaces() -> None:
    """Make the namespaces for one ``IsolatedProcesses``. From then on, this process can start no thread.

    Raises:
        OSError: the system does not allow it.
    """
    mount_namespace.enter()  # only the user namespace that owns the process ids may mount their /proc
    check("unshare", _libc.unshare(_CLONE_NEWNET | _CLONE_NEWPID | _CLONE_NEWIPC))
    start_loopback()


class IsolatedProcesses:
    """The tree, seen from outside. It is killed when this process ends."""

    def __init__(self, run: Callable[[], int]) -> None:
        """Call ``run`` in process 1. It returns an exit code, or minus the number of a signal."""
        # Process 1 cannot end by a signal of its own, so it passes the code through a pipe.
        self._codes, writing = os.pipe()
        self._pid = os.fork()
        if not self._pid:
            os.close(self._codes)
            _run_first_process(run, writing)
        os.close(writing)
        drop_capabilities()
        self.ending = pidfd_open(self._pid)
        """A descriptor that becomes readable when all have ended."""

    def kill(self) -> None:
        """Have the kernel kill them all."""
        with suppress(ProcessLookupError):
            pidfd_send_signal(self.ending, signal.SIGKILL)

    def wait(self) -> int:
        """Wait until all have ended; return the code of ``run``, or that of process 1 if it was killed."""
        _, status = os.waitpid(self._pid, 0)
        return int(os.read(self._codes, _CODE_BYTES_MAX) or os.waitstatus_to_exitcode(status))


def hide_this_process() -> None:
    """Close the memory and descriptors of process 1 to the others, which could otherwise keep it from ending."""
    check("prctl", _libc.prctl(PR_SET_DUMPABLE, 0, 0, 0, 0))


def _run_first_process(run: Callable[[], int], codes: int) -> NoReturn:
    try:
        exit_with_parent()
        os.setsid()  # a signal to a process group would also reach its members outside
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # process 1 gets only the signals that it handles
        is_orphan = select.select([codes], [], [], 0)[0]  # a pipe without a reader has an error to read
        if not is_orphan:
            os.write(codes, str(run()).encode())
    except Exception:  # noqa: BLE001 - it must not return into its parent's code
        traceback.print_exc()
    finally:
        os._exit(1)


def _try_mounts() -> int:
    try:
        mount_namespace.mount_own_processes()
        mount_namespace.show_only({Path("/proc"): mount_namespace.Access.WRITE})
    except OSError as error:
        os.write(sys.stderr.fileno(), f"{error.strerror}\n".encode())
        return 1
    return 0


if __name__ == "__main__":
    try:
        make_namespaces()
    except OSError as error:
        sys.exit(error.strerror)
    sys.exit(IsolatedProcesses(_try_mounts).wait())
