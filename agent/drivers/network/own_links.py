"""Records which connections to other sites a process has had, so that it can be told after they have ended.

The kernel names an ended connection only by its cookie, a number that it never uses again, and not by its owner. Each
process writes the cookies of its latest connections into a file in memory, which the control process reads through
``/proc``. That needs no message, so a cookie is always there before the end of its connection is reported.
"""

import contextlib
import os
import socket
from functools import cache
from itertools import count
from pathlib import Path
from typing import Final

from agent.drivers.system import linux_calls

SO_COOKIE: Final = 57
COOKIE_BYTES: Final = 8
COOKIES_MAX: Final = 4096
"""Far more connections than the kernel reports between two readings."""
_FILE_NAME: Final = "atoll-links"
DESCRIPTOR_TARGET: Final = f"/memfd:{_FILE_NAME} (deleted)"
"""What the file's descriptor leads to in ``/proc/PID/fd``."""
_numbers = count()


@cache
def _open_file() -> int:
    return linux_calls.memfd_create(_FILE_NAME)


def record_link(connection: socket.socket) -> None:
    """Record the connection as this process's, in place of the oldest."""
    with contextlib.suppress(OSError):  # closed, or no descriptor is left; it still counts if it is seen while open
        cookie = connection.getsockopt(socket.SOL_SOCKET, SO_COOKIE, COOKIE_BYTES)
        os.pwrite(_open_file(), cookie, next(_numbers) % COOKIES_MAX * COOKIE_BYTES)


def read_cookies(descriptor: Path) -> set[bytes]:
    """Return the cookies in a process's file, given its descriptor in ``/proc``."""
    content = descriptor.read_bytes()
    return {content[at : at + COOKIE_BYTES] for at in range(0, len(content), COOKIE_BYTES)}
