"""Runs a script in a Python from which all that Windows lacks is removed: ``python without_linux.py SCRIPT``.

macOS has much of it, so whatever imports here also imports there. Only Atoll's own modules are affected, because the
libraries here are their builds for Linux.
"""

import builtins
import ctypes
import mmap
import os
import runpy
import select
import signal
import socket
import sys
from types import ModuleType

MODULES = {"fcntl", "grp", "pty", "pwd", "resource", "syslog", "termios", "tty", "uvloop"}
PREFIXES = {
    os: (
        *("O_CLOEXEC", "O_DIRECTORY", "O_NO", "O_PATH", "O_TMPFILE", "chown", "environb", "eventfd", "fchmod"),
        *("fchown", "fdatasync", "fork", "fwalk", "getegid", "geteuid", "getgid", "getloadavg", "getuid", "killpg"),
        *("memfd_", "mkfifo", "nice", "pidfd_", "posix_", "pread", "pwrite", "register_at_fork", "sched_", "statvfs"),
        *("sysconf", "uname"),
    ),
    mmap: ("MADV_", "MAP_", "PROT_"),
    select: ("EPOLL", "POLL", "epoll", "poll"),
    signal: ("SIGALRM", "SIGCHLD", "SIGCONT", "SIGHUP", "SIGKILL", "SIGPIPE", "SIGSTOP", "SIGUSR", "pthread_"),
    socket: ("AF_UNIX", "CMSG_", "MSG_CMSG", "MSG_DONTWAIT", "SCM_", "SO_PEERCRED", "TCP_USER_TIMEOUT"),
    ctypes: (),
}
"""The beginnings of the missing names."""


class Reduced(ModuleType):
    """A module without some of its names."""

    def __init__(self, module: ModuleType) -> None:
        super().__init__(module.__name__)
        vars(self).update(
            {name: value for name, value in vars(module).items() if not name.startswith(PREFIXES[module])}
        )


class MissingLibrary:
    def __init__(self, name, **_) -> None:
        raise OSError(f"there is no library {name}")


REDUCED = {module: Reduced(module) for module in PREFIXES}
REDUCED[ctypes].CDLL = MissingLibrary
real_import = builtins.__import__


def import_without_linux(name, scope=None, *arguments, **options):
    if not (scope or {}).get("__name__", "").startswith("agent."):
        return real_import(name, scope, *arguments, **options)
    if name in MODULES:
        raise ModuleNotFoundError(f"No module named {name!r}", name=name)
    module = real_import(name, scope, *arguments, **options)
    return REDUCED.get(module, module)


if __name__ == "__main__":
    from agent.drivers.system import platforms

    platforms.IS_LINUX = False
    builtins.__import__ = import_without_linux
    runpy.run_path(sys.argv[1], run_name="__main__")
