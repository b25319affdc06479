"""User namespaces, in which an ordinary user has the capabilities to make other namespaces and to mount.

Sources: user_namespaces(7), capset(2).
"""

import ctypes
import os
import struct
from pathlib import Path

CLONE_NEWUSER = 0x10000000
_CAPABILITY_VERSION_3 = 0x20080522
_NOBODY = 65534

_libc = ctypes.CDLL(None, use_errno=True)


def enter_user_namespace(others: int) -> None:
    """Move this process into a new user namespace, and into the new namespaces of the flags ``others``.

    It keeps its user and group. Root is called nobody there, so that it gains no capabilities by starting a program.

    Raises:
        OSError: the system does not allow it, or the process has threads.
    """
    user, group = os.geteuid(), os.getegid()
    check("unshare", _libc.unshare(CLONE_NEWUSER | others))
    maps = {"setgroups": "deny", "uid_map": f"{user or _NOBODY} {user} 1", "gid_map": f"{group} {group} 1"}
    for name, text in maps.items():
        Path("/proc/self", name).write_bytes(text.encode())


def drop_capabilities() -> None:
    """Give up all capabilities of the calling thread."""
    check("capset", _libc.capset(struct.pack("Ii", _CAPABILITY_VERSION_3, 0), struct.pack("6I", *[0] * 6)))


def check(call: str, outcome: int) -> int:
    """Return the outcome of a system call.

    Raises:
        OSError: the call has failed.
    """
    if outcome < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{call}: {os.strerror(number)}")
    return outcome
