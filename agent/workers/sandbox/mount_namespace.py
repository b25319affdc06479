"""Confines a process to files on kernels without Landlock, by a mount namespace that shows nothing else.

The process enters a user namespace, where an ordinary user may mount, and replaces its root with an empty folder in
which the allowed paths are mounted at their usual places. The old root is detached, so no later mount brings it back.
``docs/design/sandbox.md`` compares this with Landlock, and says why it is not bubblewrap.

Run as a module, it tries all that, and exits with the reason if the system refuses.

Sources: user_namespaces(7), mount_namespaces(7), mount_setattr(2), pivot_root(2).
"""

import contextlib
import ctypes
import functools
import os
import platform
import stat
import struct
import sys
from collections.abc import Collection, Mapping
from enum import IntEnum
from pathlib import Path

from agent.workers.sandbox.system_call_filter import AUDIT_ARCH, DENIED
from agent.workers.sandbox.user_namespace import check, drop_capabilities, enter_user_namespace

_CLONE_NEWNS = 0x20000
_AT_FDCWD, _AT_EMPTY_PATH, _AT_RECURSIVE, _OPEN_TREE_CLONE, _MOVE_MOUNT_F_EMPTY_PATH = -100, 0x1000, 0x8000, 1, 4
_READ_ONLY, _NO_SET_USER_ID, _NO_DEVICES = 1, 2, 4
_MS_NOSUID, _MS_NODEV, _MS_NOEXEC, _MS_BIND, _MS_REC, _MS_PRIVATE, _MNT_DETACH = 2, 4, 8, 1 << 12, 1 << 14, 1 << 18, 2
_FILES_IN_MEMORY_MAX = 65_536
"""Each takes about 1 KiB of the kernel's memory, which the size of its folder does not count."""
_STAGE = b"/dev"
"""Where the new root is mounted until it becomes the root. Any folder that every view has would do."""
_OWN_FILES = ("auxv", "cgroup", "cmdline", "limits", "maps", "mountinfo", "mounts", "smaps", "stat", "statm", "status")
"""What is shown of ``/proc/self``. Its folders ``fd`` and ``task`` would let the process open for writing a file that
it was given for reading, because that descriptor belongs to a mount outside."""
_ALTERNATIVES = Path("/etc/alternatives")
"""Holds only links, through which Debian's libraries lead to each other."""

_libc = ctypes.CDLL(None, use_errno=True)


class Access(IntEnum):
    """What a process may do with a path. Paths are mounted in this order, so more access covers less."""

    PASS = 0
    """The folder exists, and holds only what is shown for other reasons."""
    READ = 1
    WRITE = 2
    DEVICE = 3


_ATTRIBUTES = {Access.READ: _READ_ONLY | _NO_DEVICES, Access.WRITE: _NO_DEVICES, Access.DEVICE: _READ_ONLY}
_shown: dict[Path, Access] = {}
"""The view that this process has now; empty if it sees all files."""


@functools.cache
def enter() -> None:
    """Give this process a mount namespace of its own, which still shows everything. Further calls do nothing.

    The kernel refuses this to a process with threads. Threads that start afterwards share its later views.

    Raises:
        OSError: the system does not allow it.
    """
    enter_user_namespace(_CLONE_NEWNS)


def show_only(
    wanted: Mapping[Path, Access],
    *,
    program: Path | None = None,
    may_narrow: bool = False,
    in_memory: Mapping[Path, int] | None = None,
) -> None:
    """Hide all other files from this process and its threads.

    Args:
        wanted: paths that exist.
        program: what the process will become, for ``/proc/self/exe``.
        may_narrow: keep the right to mount, for one further call.
        in_memory: new writable folders that nobody else sees, with the bytes that each may hold.

    Raises:
        OSError: the system does not allow it.
    """
    if wanted == _shown and not may_narrow:
        return drop_capabilities()
    enter()
    folder, open_folders = Path.cwd(), _open_folders()
    links: dict[Path, Path] = {}
    places = {folder: Access.PASS} | ({_ALTERNATIVES: Access.READ} if _ALTERNATIVES.is_dir() else {})
    for path, access in wanted.items():
        place = _resolve(folder / path, links)
        places[place] = max(access, places.get(place, access))
    own = Path("/proc/self").resolve()
    if places.pop(own, None):
        places |= {own / name: Access.READ for name in _OWN_FILES if (own / name).exists()}
        links[own / "exe"] = (program or own / "exe").resolve()
    places.pop(own / "task", None)
    _replace_root(places, links, in_memory or {})
    os.chdir(folder)
    for descriptor, path in open_folders.items():  # through ".." they would lead to all files of the old root
        again = os.open(path if path.is_dir() else os.devnull, os.O_RDONLY)
        os.dup2(again, descriptor, inheritable=os.get_inheritable(descriptor))
        os.close(again)
    _shown.clear()
    _shown.update(wanted)
    return None if may_narrow else drop_capabilities()


def mount_own_processes() -> None:
    """Let ``/proc`` show only the PID namespace of this process. What belongs to no process is read-only there.

    A process of root could otherwise change the kernel's settings, for which it needs no capability. The
    parent must have called ``enter`` before it made that namespace.

    Raises:
        OSError: the system does not allow it, as when a part of its own ``/proc`` is covered by another mount.
    """
    _call("unshare", _CLONE_NEWNS)  # the parent keeps its view
    _call("mount", b"proc", b"/proc", b"proc", _MS_NOSUID | _MS_NODEV | _MS_NOEXEC, 0)
    for entry in Path("/proc").iterdir():
        if not entry.name.isdecimal() and not entry.is_symlink():
            _call("mount", bytes(entry), bytes(entry), 0, _MS_BIND | _MS_REC, 0)
            _set(_AT_FDCWD, bytes(entry), _AT_RECURSIVE, _READ_ONLY)


def _resolve(path: Path, links: dict[Path, Path]) -> Path:
    """Return the real path, and add the symbolic links on the way to ``links``."""
    place = Path("/")
    for name in path.parts[1:]:
        place = place.parent if name == ".." else place / name
        if place.is_symlink():
            links[place] = place.readlink()
            place = _resolve(place.parent / links[place], links)
    return place


def _open_folders() -> dict[int, Path]:
    """Return the folders that this process has open, by descriptor. It changes the working folder."""
    size = Path("/proc/self/status").read_bytes().partition(b"\nFDSize:")[2].split()[0]
    found = {}
    for descriptor in range(int(size)):
        with contextlib.suppress(OSError):
            if stat.S_ISDIR(os.fstat(descriptor).st_mode):
                found[descriptor] = Path(os.devnull)  # if it has no path any more
                os.fchdir(descriptor)
                found[descriptor] = Path.cwd()
    return found


def _replace_root(places: Mapping[Path, Access], links: Mapping[Path, Path], in_memory: Mapping[Path, int]) -> None:
    root = Path("/")
    with contextlib.ExitStack() as closing:
        trees: dict[Path, int] = {}
        for place in sorted(places, key=lambda path: (places[path], path)):
            if places[place] and not any(places.get(above, 0) >= places[place] for above in place.parents):
                trees[place] = _call("open_tree", _AT_FDCWD, bytes(place), _OPEN_TREE_CLONE | _AT_RECURSIVE)
                closing.callback(os.close, trees[place])
                _set(trees[place], b"", _AT_EMPTY_PATH | _AT_RECURSIVE, _ATTRIBUTES[places[place]])
        files = {place for place in places if not place.is_dir()}
        if root in trees:
            _call("move_mount", trees.pop(root), b"", _AT_FDCWD, _STAGE, _MOVE_MOUNT_F_EMPTY_PATH)
        else:
            _call("mount", b"tmpfs", _STAGE, b"tmpfs", 0, b"mode=100")
        os.chdir(_STAGE)
        _call("pivot_root", b".", b".")
        _call("umount2", b".", _MNT_DETACH)
        for place, size in in_memory.items():  # first, because other places may be below them
            _make_names([place], (), {})
            options = f"size={size},nr_inodes={_FILES_IN_MEMORY_MAX},mode=700".encode()
            _call("mount", b"tmpfs", bytes(place), b"tmpfs", _MS_NOSUID | _MS_NODEV, options)
        _make_names(places, files, links)
        _set(_AT_FDCWD, b"/", 0, _READ_ONLY)
        for place, tree in trees.items():
            _call("move_mount", tree, b"", _AT_FDCWD, bytes(place), _MOVE_MOUNT_F_EMPTY_PATH)


def _make_names(places: Collection[Path], files: Collection[Path], links: Mapping[Path, Path]) -> None:
    """Make the links, empty files and folders to mount on, and the folders above them, which cannot be listed."""
    for path in sorted({entry for last in (*places, *links) for entry in (last, *last.parents)}):
        if os.path.lexists(path):
            continue
        if path in links:
            path.symlink_to(links[path])
        elif path in files:
            path.touch()
        else:
            path.mkdir(0o500 if path in places else 0o100)


def _set(descriptor: int, path: bytes, flags: int, attributes: int) -> None:
    """Restrict a mount. It also becomes private: what the machine mounts below it later would be writable."""
    change = struct.pack("4Q", attributes | _NO_SET_USER_ID, 0, _MS_PRIVATE, 0)
    _call("mount_setattr", descriptor, path, flags, change, len(change))


def _call(name: str, *arguments: int | bytes) -> int:
    """Make a system call by its number: the C library has functions for these only from version 2.36 on."""
    if platform.machine() not in AUDIT_ARCH:
        raise OSError(0, f"{name} is not known for {platform.machine()}")
    number = DENIED[name][platform.machine() != "x86_64"]
    return check(name, _libc.syscall(number, *(ctypes.c_long(a) if isinstance(a, int) else a for a in arguments)))


if __name__ == "__main__":
    try:
        show_only({Path("/proc/self"): Access.READ, Path(os.devnull): Access.DEVICE})
    except OSError as error:
        sys.exit(error.strerror)
