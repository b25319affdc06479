"""Sandbox of worker processes, by Landlock, seccomp and resource limits.

Theory of operation. A worker starts as an ordinary process, opens and imports what it needs, then calls
``confine``. From then on neither it nor any thread it starts can

- open a file outside the paths given (Landlock; descriptors already open, or received over an
  inherited socket, keep working),
- make, connect, bind or accept a socket; inherited sockets keep working (seccomp),
- start a program (without ``programs``) or a process (without ``may_fork``), trace or signal others, mount, load kernel
  code (seccomp),
- gain privileges by a set-user-id file (``no_new_privs``), dump core, or hold unbounded memory.

``confine_server`` does the same for another program, which may also listen on a Unix socket, and ``confine_isolated``
for a tree of processes in namespaces of their own. Protections that the kernel lacks are listed in the result, so that
the caller can report them.

Landlock confines only the calling thread and its future children. The threads that a library has started before, as a
GPU's driver does, are confined one by one (``agent.workers.sandbox.native_threads``). Older threads of Python are
reported as a gap. The system-call filter covers all of them (``SECCOMP_FILTER_FLAG_TSYNC``).

On a kernel without Landlock, a mount namespace shows the same paths and hides all others
(``agent.workers.sandbox.mount_namespace``). A process that must start threads first calls ``prepare_for_threads``.

Source: Linux ``Documentation/userspace-api/landlock.rst``, ``include/uapi/linux/landlock.h``.
"""

import contextlib
import ctypes
import errno
import os
import platform
import resource
import struct
import sys
import sysconfig
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from agent.drivers.processes.landlock_version import CREATE_RULESET, landlock_abi
from agent.foundation.errors import ConfigError
from agent.foundation.frozen_struct import Struct
from agent.foundation.package_folder import PACKAGE_FOLDER
from agent.workers.sandbox import gpu_files, mount_namespace
from agent.workers.sandbox.mount_namespace import Access
from agent.workers.sandbox.native_threads import run_in_native_threads
from agent.workers.sandbox.system_call_filter import (
    AUDIT_ARCH,
    CUDA_CALLS,
    DENIED,
    GROUP_CALLS,
    ISOLATED_CALLS,
    MOUNT_CALLS,
    PROGRAM_CALLS,
    SECCOMP,
    SERVER_CALLS,
    SPECIAL_FILES,
    TCP_CALLS,
    filter_program,
)
from agent.workers.sandbox.user_namespace import drop_capabilities

OPEN_FILES_MAX = 8192
"""Open files of a worker: a channel, a doorbell, shared memory, some libraries and data files, and one for each
model."""

ISOLATED_OPEN_FILES_MAX = 65_536
"""vLLM and SGLang raise their limit to 65,535, for their connections."""

_MOUNTS = "mount namespace"
_PR_SET_NO_NEW_PRIVS = 38
_SECCOMP_SET_MODE_FILTER, _SECCOMP_FILTER_FLAG_TSYNC = 1, 1
_LANDLOCK_ADD_RULE, _LANDLOCK_RESTRICT_SELF = 445, 446
_LANDLOCK_RULE_PATH_BENEATH = 1

_WRITE_FILE, _READ_FILE, _READ_DIR = 1 << 1, 1 << 2, 1 << 3
_REMOVE_DIR, _REMOVE_FILE, _MAKE_DIR, _MAKE_REG = 1 << 4, 1 << 5, 1 << 7, 1 << 8
_REFER, _TRUNCATE, _IOCTL_DEV = 1 << 13, 1 << 14, 1 << 15
_EXECUTE, _MAKE_SOCK, _MAKE_FIFO, _MAKE_SYM = 1 << 0, 1 << 9, 1 << 10, 1 << 12

_FILESYSTEM_RIGHTS = {1: 13, 2: 14, 3: 15, 4: 15}
"""Number of file-system rights by Landlock ABI (16 from ABI 5 on)."""
_NETWORK_SINCE, _SCOPE_SINCE = 4, 6
_RESOLVE_UNIX, _RESOLVE_UNIX_SINCE = 1 << 16, 9
"""The right to reach by its path a Unix socket that was made outside the sandbox."""
_NETWORK_RIGHTS, _SCOPES, _SIGNAL_SCOPE = 0b11, 0b11, 0b10
"""TCP bind and connect; abstract Unix sockets and signals to other processes."""

_READ = _READ_FILE | _READ_DIR
_WRITE = _READ | _WRITE_FILE | _TRUNCATE | _MAKE_REG | _MAKE_DIR | _REMOVE_FILE | _REMOVE_DIR | _REFER
"""No symbolic links, devices or sockets: they could mislead the process that reads the folder later."""
_DEVICE = _READ_FILE | _WRITE_FILE | _IOCTL_DEV
_FILE_RIGHTS = _EXECUTE | _WRITE_FILE | _READ_FILE | _TRUNCATE | _IOCTL_DEV
"""The rights that a rule about a single file may name."""

_SYSTEM_READ = (
    "/usr/lib",
    "/usr/lib64",
    "/usr/local/lib",
    "/lib",
    "/lib64",
    "/etc/ld.so.cache",
    "/proc/self",
    "/proc/cpuinfo",
    "/proc/meminfo",
    "/proc/stat",
    "/proc/filesystems",
    "/proc/sys/vm/overcommit_memory",
    "/sys/devices/system/cpu",
    "/sys/devices/system/node",
    "/sys/kernel/mm/transparent_hugepage",
    "/dev/urandom",
    "/dev/random",
    "/dev/zero",
    "/usr/share/zoneinfo",
    "/etc/localtime",
    "/etc/mime.types",
    "/usr/share/fonts",
)
"""Libraries for lazy imports, the machine's CPUs for thread pools, and the data of ``zoneinfo``, ``mimetypes`` and
``PIL.ImageFont``. None of these contain secrets."""

_libc = ctypes.CDLL(None, use_errno=True)
_pinned: list[int] = []
"""Descriptors of the paths in rules, which give no access by themselves (``O_PATH``)."""
_PINNED_MAX = 256
"""Several times the paths of the system, which come first. A data set may add thousands of images."""


class Confinement(Struct):
    """The protections in force for this process."""

    files: str
    """What confines it to files: ``landlock 7`` or ``mount namespace``; empty = nothing."""
    is_filtered: bool
    """Whether the system-call filter is in force."""
    gaps: tuple[str, ...]
    """Missing protections with the reason; empty = complete."""

    def describe(self) -> str:
        """Describe them: ``landlock 7, seccomp``; starts with ``none:`` if there are none."""
        held = [self.files] if self.files else []
        held += ["seccomp"] if self.is_filtered else []
        missing = "; ".join(self.gaps)
        if not held:
            return f"none: {missing}"
        return ", ".join(held) + (f" (not: {missing})" if missing else "")


def prepare_for_threads() -> None:
    """Call this before a thread starts that will be older than the sandbox; ``confine`` reports if it has failed."""
    if not landlock_abi():
        with contextlib.suppress(OSError):
            mount_namespace.enter()


def confine(
    *,
    read: Sequence[Path],
    write: Sequence[Path] = (),
    devices: Sequence[Path] = (),
    memory_bytes: int | None = None,
    file_bytes_max: int | None = None,
    denied: Mapping[str, tuple[int, int]] = DENIED,
    has_own_network: bool = False,
    may_fork: bool = False,
    may_narrow: bool = False,
    has_nccl: bool = False,
    has_udp: bool = False,
    programs: Sequence[Path] = (),
    hides_sockets: bool = False,
) -> str:
    """Drop all access except to the given paths, the Python runtime and open descriptors.

    Args:
        read: readable files or folders; each must exist.
        write: files or folders in which the process may also create, change and remove files; each must exist.
        devices: device files of accelerators (``gpu_files``); with any, the files of drivers are open as well.
        memory_bytes: limit of private writable memory (``RLIMIT_DATA``: touched or not, without read-only
            mappings, shared memory and reservations).
        file_bytes_max: size limit of written files; beyond it a write fails with ``EFBIG``.
        denied: system calls, as in ``agent.workers.sandbox.system_call_filter``.
        has_own_network: it may use TCP, because its network reaches nothing else
        (``agent.workers.sandbox.job_network_namespace``).
        may_fork: it may fork, and make pairs of sockets for its children, which call ``confine_child``.
        may_narrow: it will call ``confine_further``, before it runs anybody's code.
        has_nccl: with ``has_own_network``, it may also use the Unix sockets and files in memory that NCCL needs.
        has_udp: with ``has_own_network``, it may also use UDP, as a camera's connector does to look up host names.
        programs: with any, it may start these and the programs among the libraries, in the same sandbox.
        hides_sockets: hide all other paths in a mount namespace also with Landlock, which lets a process send to any
            Unix socket whose path it sees. The process must have called ``mount_namespace.enter``.

    Returns:
        What confines the process: ``landlock 7, seccomp``, with what is missing in brackets; ``none: why`` if
        nothing holds.

    Raises:
        ConfigError: a given path cannot be opened.
    """
    _limit(memory_bytes, file_bytes_max)
    gaps = _no_new_privileges()
    if has_own_network:
        denied = {name: numbers for name, numbers in denied.items() if name not in TCP_CALLS}
    if devices:  # drivers share memory with a GPU through files in memory
        denied = {name: numbers for name, numbers in denied.items() if name != "memfd_create"}
    if has_nccl:
        denied = {name: numbers for name, numbers in denied.items() if name not in ("memfd_create", "fallocate")}
    if may_fork:
        denied = {name: numbers for name, numbers in denied.items() if name != "socketpair"}
    if programs:
        denied = {name: numbers for name, numbers in denied.items() if name not in PROGRAM_CALLS} | dict(GROUP_CALLS)
    else:  # ``ctypes.util.find_library`` would find gcc, and fail where it cannot write gcc's output
        os.environ["PATH"] = os.devnull
    wanted = _rights(read, write, devices, programs)
    if hides_sockets and landlock_abi():
        _hide_beside_landlock(wanted, gaps)
    files = _restrict(wanted, gaps, has_own_network=has_own_network, may_narrow=may_narrow, has_nccl=has_nccl)
    if files == _MOUNTS and may_narrow:
        denied = {name: numbers for name, numbers in denied.items() if name not in MOUNT_CALLS}
    elif files == _MOUNTS:
        denied = {**denied, **SPECIAL_FILES}
    is_filtered = _filter_calls(
        gaps,
        denied,
        has_devices=bool(devices),
        may_fork=may_fork,
        has_nccl=has_nccl,
        has_udp=has_udp,
        may_run_programs=bool(programs),
    )
    return Confinement(files, is_filtered, tuple(gaps)).describe()


def confine_server(
    program: Path, folder: Path, *, read: Sequence[Path], devices: Sequence[Path] = (), memory_bytes: int | None = None
) -> str:
    """As ``confine``, but the process may become ``program``, and listen on a Unix socket in ``folder``.

    It can write no file, start no other program, and connect to nothing.
    """
    _limit(memory_bytes, None)
    gaps = _no_new_privileges()
    wanted = [*_rights(read, (), devices), (folder, _READ_DIR | _MAKE_SOCK)]
    loaders = Path("/").glob("lib*/ld-linux*")  # the kernel runs one of them for the program
    wanted += [(path, _READ_FILE | _EXECUTE) for path in (program, *loaders) if path.exists()]
    wanted.append((program.parent, _READ_DIR))  # it may look for plug-ins there
    files = _restrict(wanted, gaps, has_own_network=False, program=program)
    allowed = SERVER_CALLS | CUDA_CALLS if devices else SERVER_CALLS
    denied = {name: numbers for name, numbers in DENIED.items() if name not in allowed}
    if files == _MOUNTS:
        denied |= SPECIAL_FILES
    is_filtered = _filter_calls(gaps, denied, has_devices=bool(devices), has_cuda_socket=bool(devices), is_server=True)
    return Confinement(files, is_filtered, tuple(gaps)).describe()


def confine_isolated(
    *,
    read: Sequence[Path],
    write: Sequence[Path],
    sockets: Path,
    in_memory: Mapping[Path, int],
    devices: Sequence[Path] = (),
    memory_bytes: int | None = None,
) -> str:
    """As ``confine``, for the first process of ``agent.workers.sandbox.isolated_processes`` and all that it starts.

    They may start programs, and signal and connect to each other. They see no other path, also with Landlock.

    Args:
        read: paths that exist, and whose programs may be started. Atoll's own Python is not among them by itself.
        write: folders for files, programs and links. Nothing outside may follow a link there.
        sockets: a folder in which they may listen on Unix sockets.
        in_memory: as in ``mount_namespace.show_only``.
        devices: as in ``confine``.
        memory_bytes: as in ``confine``, for each process.

    Raises:
        OSError: the system does not allow it.
        ConfigError: a given path cannot be opened.
    """
    _limit(memory_bytes, None, ISOLATED_OPEN_FILES_MAX)
    gaps = _no_new_privileges()
    processes = Path("/proc")
    readable = [*filter(Path.exists, map(Path, _SYSTEM_READ)), *(gpu_files.readable() if devices else ()), *read]
    wanted = [(path, _READ | _EXECUTE) for path in readable if not path.is_relative_to(processes)]
    wanted += [(path, _WRITE | _EXECUTE | _MAKE_SYM) for path in write]
    wanted += [(path, _DEVICE) for path in (Path(os.devnull), *devices)]
    wanted.append((sockets, _READ_DIR | _MAKE_SOCK | _REMOVE_FILE))
    mount_namespace.mount_own_processes()
    mount_namespace.show_only(_view(wanted) | {processes: Access.WRITE}, in_memory=in_memory)
    files = _MOUNTS
    if abi := landlock_abi():
        wanted.append((processes, _READ | _WRITE_FILE | _TRUNCATE))  # CUDA names its threads there
        wanted += [(path, _WRITE | _EXECUTE | _MAKE_SYM | _MAKE_SOCK | _MAKE_FIFO) for path in in_memory]
        if _apply_landlock(abi, wanted, gaps, 0, _SCOPES, closes_sockets=True):
            files += f", landlock {abi}"
    denied = {name: numbers for name, numbers in DENIED.items() if name not in ISOLATED_CALLS}
    # Also without a GPU they use ``ioctl``, to list the network's interfaces.
    is_filtered = _filter_calls(gaps, denied, has_devices=True, has_udp=True, is_isolated=True)
    return Confinement(files, is_filtered, tuple(gaps)).describe()


def confine_files(folder: Path, *, read: Sequence[Path], listed: Path) -> str:
    """Limit only the files of this process, which may still use the network and start this Python.

    It may write and link in ``folder``, read those of ``read`` that exist, and see the names in ``listed``.

    Returns:
        Why other files can still be opened; empty if they cannot.
    """
    gaps = _no_new_privileges()
    wanted = _rights([path for path in read if path.exists()], (), ())
    wanted += [(folder, _WRITE | _MAKE_SYM), (listed, _READ_DIR)]
    programs = (Path(sys.executable), *Path("/").glob("lib*/ld-linux*"))
    wanted += [(program, _READ_FILE | _EXECUTE) for program in programs if program.exists()]
    _restrict(wanted, gaps, has_own_network=True, program=Path(sys.executable))
    return "; ".join(gaps)


def confine_child(memory_bytes: int) -> None:
    """Limit the memory of a process that was forked in the sandbox, and end its right to fork."""
    _limit(memory_bytes, None)
    _filter_calls([], {"socketpair": DENIED["socketpair"]}, has_devices=False)


def confine_further(
    *,
    read: Sequence[Path],
    write: Sequence[Path],
    devices: Sequence[Path] = (),
    has_own_network: bool = False,
    has_nccl: bool = False,
    programs: Sequence[Path] = (),
) -> str:
    """Drop the access to all other paths that ``confine`` has left; it must have been given ``may_narrow``.

    Returns:
        Why other files can still be opened; empty if they cannot.
    """
    gaps: list[str] = []
    wanted = _rights(read, write, devices, programs)
    if _restrict(wanted, gaps, has_own_network=has_own_network, has_nccl=has_nccl) == _MOUNTS:
        denied = {name: DENIED[name] for name in MOUNT_CALLS} | dict(SPECIAL_FILES)
        _filter_calls(gaps, denied, has_devices=bool(devices), has_nccl=has_nccl, may_run_programs=bool(programs))
    return "; ".join(gaps)


def runtime_paths() -> tuple[Path, ...]:
    """Return the paths that every worker may read: Python's libraries, this package, CPU information."""
    installed = [sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib")]
    installed += [p for p in sys.path if p.rstrip("/").endswith(("site-packages", "dist-packages"))]
    installed += [str(Path(sys.base_prefix, "lib")), str(PACKAGE_FOLDER)]
    installed += filter(None, (sysconfig.get_config_var("TZPATH") or "").split(os.pathsep))  # conda's has its own zones
    return tuple(dict.fromkeys(Path(p) for p in (*installed, *_SYSTEM_READ)))


def _rights(
    read: Sequence[Path], write: Sequence[Path], devices: Sequence[Path], programs: Sequence[Path] = ()
) -> list[tuple[Path, int]]:
    of_system = _READ | _EXECUTE if programs else _READ
    wanted = [(path, of_system) for path in (*runtime_paths(), *programs) if path.exists()]
    if devices:
        wanted += [(path, _READ) for path in gpu_files.readable()]
        special = ((gpu_files.THREADS, _WRITE_FILE | _TRUNCATE), (gpu_files.LISTED, _READ_DIR))
        wanted += [(path, rights) for path, rights in special if path.exists()]
    wanted += [(path, _WRITE) for path in write]
    wanted += [(path, _READ) for path in read]
    return wanted + [(path, _DEVICE) for path in (Path(os.devnull), *devices)]


def _no_new_privileges() -> list[str]:
    """Return the gap that is left if this fails."""
    if _libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0:
        return [f"no_new_privs: {os.strerror(ctypes.get_errno())}"]
    return []


def _limit(memory_bytes: int | None, file_bytes_max: int | None, open_files_max: int = OPEN_FILES_MAX) -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    bounds = (
        (resource.RLIMIT_NOFILE, open_files_max),
        (resource.RLIMIT_DATA, memory_bytes),
        (resource.RLIMIT_FSIZE, file_bytes_max),
    )
    for kind, bound in bounds:
        if bound is not None:
            hard = resource.getrlimit(kind)[1]
            most = bound if hard == resource.RLIM_INFINITY else min(bound, hard)
            resource.setrlimit(kind, (most, most))


def _restrict(
    wanted: Iterable[tuple[Path, int]],
    gaps: list[str],
    *,
    has_own_network: bool,
    program: Path | None = None,
    may_narrow: bool = False,
    has_nccl: bool = False,
) -> str:
    """Confine the process to these paths and rights; return by what, or nothing."""
    if abi := landlock_abi():
        network, scopes = 0 if has_own_network else _NETWORK_RIGHTS, _SIGNAL_SCOPE if has_nccl else _SCOPES
        return f"landlock {abi}" if _apply_landlock(abi, wanted, gaps, network, scopes) else ""
    no_landlock = f"landlock: {os.strerror(ctypes.get_errno())}"
    try:
        _show_only(_view(wanted), gaps, program=program, may_narrow=may_narrow)
    except OSError as error:
        gaps += [no_landlock, f"{_MOUNTS}: {error.strerror}"]
        return ""
    return _MOUNTS


def _hide_beside_landlock(wanted: Iterable[tuple[Path, int]], gaps: list[str]) -> None:
    """All of ``/proc`` stays, so that a GPU's driver finds its threads; Landlock closes the other processes there."""
    processes = Path("/proc")
    shown = {path: access for path, access in _view(wanted).items() if not path.is_relative_to(processes)}
    try:
        _show_only(shown | {processes: Access.WRITE}, gaps)
    except OSError as error:
        gaps.append(f"{_MOUNTS}: {error.strerror}")


def _view(wanted: Iterable[tuple[Path, int]]) -> dict[Path, Access]:
    shown: dict[Path, Access] = {}
    for path, rights in wanted:
        os.close(_open_path(path))
        shown[path] = max(_access(path, rights), shown.get(path, Access.PASS))
    return shown


def _show_only(
    shown: Mapping[Path, Access], gaps: list[str], *, program: Path | None = None, may_narrow: bool = False
) -> None:
    mount_namespace.enter()
    # Capabilities belong to each thread. The threads are hidden once the first view is in place.
    if gpu_files.THREADS.exists() and (older := run_in_native_threads(_drop_capabilities)):
        gaps.append(f"{older} threads keep their capabilities")
    mount_namespace.show_only(shown, program=program, may_narrow=may_narrow)


def _drop_capabilities() -> bool:
    with contextlib.suppress(OSError):
        drop_capabilities()
        return True
    return False


def _access(path: Path, rights: int) -> Access:
    """Return the kind of mount that comes closest to these rights of Landlock."""
    if rights & _IOCTL_DEV or path.is_char_device():
        return Access.DEVICE
    if rights & (_MAKE_REG | _MAKE_SOCK):
        return Access.WRITE
    return Access.READ if rights & _READ_FILE else Access.PASS


def _apply_landlock(
    abi: int,
    wanted: Iterable[tuple[Path, int]],
    gaps: list[str],
    network: int,
    scopes: int,
    *,
    closes_sockets: bool = False,
) -> int:
    handled = (1 << _FILESYSTEM_RIGHTS.get(abi, 16)) - 1
    if closes_sockets and abi >= _RESOLVE_UNIX_SINCE:
        handled |= _RESOLVE_UNIX
    attributes = struct.pack("<Q", handled)
    if abi >= _NETWORK_SINCE:
        attributes += struct.pack("<Q", network)
    if abi >= _SCOPE_SINCE:
        attributes += struct.pack("<Q", scopes)
    rules = int(_libc.syscall(CREATE_RULESET, attributes, ctypes.c_size_t(len(attributes)), 0))
    if rules < 0:
        gaps.append(f"landlock: {os.strerror(ctypes.get_errno())}")
        return 0
    try:
        for path, rights in wanted:
            _allow(rules, path, rights & handled)
        if older := run_in_native_threads(lambda: not _no_new_privileges() and _enforce(rules)):
            gaps.append(f"landlock for {older} threads started before")
        if not _enforce(rules):
            gaps.append(f"landlock: {os.strerror(ctypes.get_errno())}")
            return 0
    finally:
        os.close(rules)
    return abi


def _enforce(rules: int) -> bool:
    """Confine the calling thread."""
    return bool(_libc.syscall(_LANDLOCK_RESTRICT_SELF, rules, 0) == 0)


def _open_path(path: Path) -> int:
    try:
        return os.open(path, os.O_PATH | os.O_CLOEXEC)
    except OSError as error:
        raise ConfigError(
            f"cannot confine a worker to {path}",
            why=os.strerror(error.errno or errno.EIO),
            mend="create the path, or correct it in the configuration",
        ) from None


def _allow(rules: int, path: Path, rights: int) -> None:
    place = _open_path(path)
    try:
        if not path.is_dir():
            rights &= _FILE_RIGHTS
        beneath = struct.pack("<Qi", rights, place)
        kind = _LANDLOCK_RULE_PATH_BENEATH
        outcome = _libc.syscall(_LANDLOCK_ADD_RULE, rules, kind, beneath, 0)
        assert outcome == 0, f"landlock rule for {path}: {os.strerror(ctypes.get_errno())}"
        # A rule belongs to an inode. /proc and other file systems without a disk make a new inode for a name that the
        # kernel has dropped from its cache, unless the name is in use. That must also hold for a program started here.
        if os.major(os.fstat(place).st_dev) == 0 and len(_pinned) < _PINNED_MAX and not path.is_char_device():
            _pinned.append(os.dup(place))
            os.set_inheritable(_pinned[-1], True)
    finally:
        os.close(place)


def _filter_calls(
    gaps: list[str],
    denied: Mapping[str, tuple[int, int]],
    *,
    has_devices: bool,
    has_cuda_socket: bool = False,
    may_fork: bool = False,
    is_server: bool = False,
    has_nccl: bool = False,
    has_udp: bool = False,
    may_run_programs: bool = False,
    is_isolated: bool = False,
) -> bool:
    machine = platform.machine()
    if machine not in AUDIT_ARCH:
        gaps.append(f"seccomp: no filter for {machine}")
        return False
    program = filter_program(
        machine,
        os.getpid(),
        denied,
        has_devices=has_devices,
        has_cuda_socket=has_cuda_socket,
        may_fork=may_fork,
        is_server=is_server,
        has_nccl=has_nccl,
        has_udp=has_udp,
        may_run_programs=may_run_programs,
        is_isolated=is_isolated,
    )
    instructions = ctypes.create_string_buffer(program, len(program))
    # No ctypes.Structure: the first one imports a module, and this process may no longer see its own Python.
    filter_ = struct.pack("HP", len(program) // 8, ctypes.addressof(instructions))
    outcome = _libc.syscall(SECCOMP[machine], _SECCOMP_SET_MODE_FILTER, _SECCOMP_FILTER_FLAG_TSYNC, filter_)
    if outcome != 0:
        reason = os.strerror(ctypes.get_errno()) if outcome < 0 else f"thread {outcome} differs"
        gaps.append(f"seccomp: {reason}")
        return False
    return True
