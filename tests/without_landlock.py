"""Runs a command as on a kernel without Landlock: ``python tests/without_landlock.py [--off] [--no-namespaces] ...``.

A seccomp filter, which all its children inherit, answers Landlock's system calls as a kernel does that was built
without it, or with ``--off`` as one that has it switched off.
"""

import ctypes
import errno
import os
import platform
import struct
import sys

LANDLOCK_CALLS = (444, 445, 446)
UNSHARE = {"x86_64": 272, "aarch64": 97}
LOAD, JUMP_EQUAL, RETURN, FAIL, ALLOW = 0x20, 0x15, 0x06, 0x50000, 0x7FFF0000
PR_SET_SECCOMP, PR_SET_NO_NEW_PRIVS, FILTER = 22, 38, 2
COMMAND = (sys.executable, __file__)


def fail_calls(errors: dict[int, int]) -> None:
    """Let these system calls fail with these errors from now on."""
    code = [(LOAD, 0, 0, 0)]
    for call, error in errors.items():
        code += [(JUMP_EQUAL, 0, 1, call), (RETURN, 0, 0, FAIL | error)]
    code.append((RETURN, 0, 0, ALLOW))
    program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in code))
    prctl = ctypes.CDLL(None).prctl
    assert os.geteuid() == 0 or prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
    assert prctl(PR_SET_SECCOMP, FILTER, struct.pack("HP", len(code), ctypes.addressof(program)), 0, 0) == 0


if __name__ == "__main__":
    command, options = sys.argv[1:], set()
    while command[0].startswith("--"):
        options.add(command.pop(0))
    failing = dict.fromkeys(LANDLOCK_CALLS, errno.EOPNOTSUPP if "--off" in options else errno.ENOSYS)
    fail_calls(failing | ({UNSHARE[platform.machine()]: errno.EPERM} if "--no-namespaces" in options else {}))
    os.execvp(command[0], command)
