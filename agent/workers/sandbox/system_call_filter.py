"""The seccomp filter of confined workers.

All system calls up to ``NEWEST`` are allowed except those in ``DENIED``. An allow list would have to follow
every release of glibc, PyTorch and CUDA, and files are protected by Landlock's allow list anyway
(``agent.workers.sandbox.sandbox``). Calls of newer kernels fail as on an older kernel, until they have been reviewed
and ``NEWEST`` was raised.

Newer versions of Landlock protect more. The filter refuses the same on every kernel, so that old ones (5.13 and
newer) are as safe and a job's code works or fails alike at all sites:

- truncating files that may only be read (Landlock since Linux 6.2): ``truncate``, and ``O_TRUNC`` without write access,
- connecting (6.7 for TCP, 6.12 for abstract Unix sockets): ``connect``, and all sockets except CUDA's and a server's,
- controlling devices (6.10): opening without read or write access, and ``ioctl`` except ``HARMLESS_IOCTLS``,
- signals to other processes (6.12): ``kill`` and its like, and the signals of descriptors.

A denied call returns ``EPERM``, so that a library that probes for it continues. A foreign calling convention
(32-bit, x32) kills the process, because its numbers mean other calls.

Sources: Linux ``Documentation/userspace-api/seccomp_filter.rst``, ``Documentation/userspace-api/landlock.rst``,
``include/uapi/linux/filter.h``, ``include/uapi/asm-generic/fcntl.h``,
``arch/x86/entry/syscalls/syscall_64.tbl``, ``scripts/syscall.tbl``.
"""

import errno
import struct
from collections.abc import Collection, Mapping

AUDIT_ARCH: Mapping[str, int] = {"x86_64": 0xC000003E, "aarch64": 0xC00000B7}
"""The kernel's constant for the calling convention, by ``platform.machine()``."""

NEWEST = 471
"""``rseq_slice_yield``. Numbers from 424 on are the same on both machines."""

DENIED: Mapping[str, tuple[int, int]] = {
    # name: (x86_64, aarch64); -1 = that machine has no such call
    "socket": (41, 198),
    "socketpair": (53, 199),
    "connect": (42, 203),
    "bind": (49, 200),
    "listen": (50, 201),
    "accept": (43, 202),
    "accept4": (288, 242),
    "io_uring_setup": (425, 425),
    "io_uring_enter": (426, 426),
    "io_uring_register": (427, 427),
    "execve": (59, 221),
    "execveat": (322, 281),
    "fork": (57, -1),
    "vfork": (58, -1),
    "ptrace": (101, 117),
    "process_vm_readv": (310, 270),
    "process_vm_writev": (311, 271),
    "process_madvise": (440, 440),
    "kcmp": (312, 272),
    "pidfd_open": (434, 434),
    "pidfd_getfd": (438, 438),
    "pidfd_send_signal": (424, 424),
    "tkill": (200, 130),
    "rt_sigqueueinfo": (129, 138),
    "rt_tgsigqueueinfo": (297, 240),
    "migrate_pages": (256, 238),
    "move_pages": (279, 239),
    "mount": (165, 40),
    "umount2": (166, 39),
    "pivot_root": (155, 41),
    "chroot": (161, 51),
    "open_tree": (428, 428),
    "move_mount": (429, 429),
    "fsopen": (430, 430),
    "fsconfig": (431, 431),
    "fsmount": (432, 432),
    "fspick": (433, 433),
    "mount_setattr": (442, 442),
    "open_tree_attr": (467, 467),
    "statmount": (457, 457),
    "listmount": (458, 458),
    "listns": (470, 470),
    "unshare": (272, 97),
    "setns": (308, 268),
    "name_to_handle_at": (303, 264),
    "open_by_handle_at": (304, 265),
    "truncate": (76, 45),
    "chmod": (90, -1),
    "fchmod": (91, 52),
    "fchmodat": (268, 53),
    "fchmodat2": (452, 452),
    "chown": (92, -1),
    "fchown": (93, 55),
    "lchown": (94, -1),
    "fchownat": (260, 54),
    "setxattr": (188, 5),
    "lsetxattr": (189, 6),
    "fsetxattr": (190, 7),
    "removexattr": (197, 14),
    "lremovexattr": (198, 15),
    "fremovexattr": (199, 16),
    "setxattrat": (463, 463),
    "removexattrat": (466, 466),
    "file_setattr": (469, 469),
    "utime": (132, -1),
    "utimes": (235, -1),
    "futimesat": (261, -1),
    "utimensat": (280, 88),
    "inotify_add_watch": (254, 27),
    "fanotify_init": (300, 262),
    "fanotify_mark": (301, 263),
    "shmget": (29, 194),
    "shmat": (30, 196),
    "shmctl": (31, 195),
    "semget": (64, 190),
    "semop": (65, 193),
    "semctl": (66, 191),
    "semtimedop": (220, 192),
    "msgget": (68, 186),
    "msgsnd": (69, 189),
    "msgrcv": (70, 188),
    "msgctl": (71, 187),
    "mq_open": (240, 180),
    "mq_unlink": (241, 181),
    "process_mrelease": (448, 448),
    "lsm_set_self_attr": (460, 460),
    "add_key": (248, 217),
    "request_key": (249, 218),
    "keyctl": (250, 219),
    "bpf": (321, 280),
    "perf_event_open": (298, 241),
    "userfaultfd": (323, 282),
    "init_module": (175, 105),
    "finit_module": (313, 273),
    "delete_module": (176, 106),
    "kexec_load": (246, 104),
    "kexec_file_load": (320, 294),
    "reboot": (169, 142),
    "swapon": (167, 224),
    "swapoff": (168, 225),
    "acct": (163, 89),
    "quotactl": (179, 60),
    "quotactl_fd": (443, 443),
    "settimeofday": (164, 170),
    "clock_settime": (227, 112),
    "adjtimex": (159, 171),
    "clock_adjtime": (305, 266),
    "sethostname": (170, 161),
    "setdomainname": (171, 162),
    "syslog": (103, 116),
    "personality": (135, 92),
    "iopl": (172, -1),
    "ioperm": (173, -1),
    "modify_ldt": (154, -1),
    "setpriority": (141, 140),
    "ioprio_set": (251, 30),
    "setrlimit": (160, 164),
    "setsid": (112, 157),
    "sched_setscheduler": (144, 119),
    "sched_setparam": (142, 118),
    "sched_setattr": (314, 274),
}
"""chmod, chown, xattr, utime and watches are denied because Landlock does not protect metadata; System V queues
and semaphores because their ids can be guessed; priorities because a process could lower those of its user's
other processes; ``setsid`` because a new session may get a share of the CPU of its own
(``agent.workers.training.trainer_process.NICENESS``)."""

UNCOUNTED: Mapping[str, tuple[int, int]] = {
    "memfd_create": (319, 279),
    "memfd_secret": (447, 447),
    "fallocate": (285, 47),
}
"""System calls that take memory and disk space which the limits of a process do not count."""

SPECIAL_FILES: Mapping[str, tuple[int, int]] = {
    "symlink": (88, -1),
    "symlinkat": (266, 36),
    "mknod": (133, -1),
    "mknodat": (259, 33),
}
"""System calls that make links and pipes in a writable folder. Landlock refuses that, but a mount cannot."""

MOUNT_CALLS = frozenset({"mount", "mount_setattr", "move_mount", "open_tree", "pivot_root", "umount2"})
"""Calls with which a process narrows what its mount namespace shows (``agent.workers.sandbox.mount_namespace``)."""

TCP_CALLS = frozenset({"socket", "connect", "bind", "listen", "accept", "accept4"})
"""Calls that a process needs for TCP. Without them in ``denied``, sockets of other protocols are still refused, except
one kind that lists the network's interfaces (getifaddrs(3)).
"""

CUDA_CALLS = frozenset({"memfd_create", "socket", "bind", "listen"})
"""For llama-server, which starts CUDA in its sandbox. ``cuInit`` fails without them: it listens on an abstract Unix
socket, ``@cuda-uvmfd-*`` (canonical/snapd, ``interfaces/builtin/opengl.go``)."""

SERVER_CALLS = frozenset({"execve", "socket", "bind", "listen", "accept", "accept4"})
"""Calls with which a process becomes a server on a Unix socket. Landlock decides which program, and where the socket
is. Without ``connect`` it can only answer.
"""

PROGRAM_CALLS = frozenset({"execve", "fork", "vfork"})
"""Calls with which a process starts other programs, which inherit its filter."""

ISOLATED_CALLS = frozenset(
    {
        *TCP_CALLS,
        *PROGRAM_CALLS,
        *("socketpair", "execveat", "setsid", "setrlimit"),
        *("sched_setscheduler", "sched_setparam", "sched_setattr", "setpriority"),  # ZMQ aborts without the first
        *("tkill", "rt_sigqueueinfo", "rt_tgsigqueueinfo", "pidfd_open", "pidfd_send_signal"),
        *("shmget", "shmat", "shmctl", "semget", "semop", "semctl", "semtimedop"),
        *("truncate", "chmod", "fchmod", "fchmodat", "fchmodat2", "utime", "utimes", "futimesat", "utimensat"),
    }
)
"""Calls that reach nothing outside from within ``agent.workers.sandbox.isolated_processes``, whose network, process ids
and System V ids are their own, and for which all other files are hidden or mounted read-only."""

GROUP_CALLS: Mapping[str, tuple[int, int]] = {"setpgid": (109, 154)}
"""With it a child could leave the process group, by which it is measured, suspended and killed."""

SOCKET: Mapping[str, int] = {"x86_64": 41, "aarch64": 198}
CLONE: Mapping[str, int] = {"x86_64": 56, "aarch64": 220}
CLONE3, OPENAT2 = 435, 437
"""Their flags are in memory, where a filter cannot read them. Libraries fall back to ``clone`` and ``openat``."""
OPEN: Mapping[str, Mapping[int, int]] = {"x86_64": {2: 1, 257: 2}, "aarch64": {56: 2}}
"""``open`` and ``openat``, with the index of the argument that has the flags."""
KILL: Mapping[str, int] = {"x86_64": 62, "aarch64": 129}
TGKILL: Mapping[str, int] = {"x86_64": 234, "aarch64": 131}
SCHED_SETAFFINITY: Mapping[str, int] = {"x86_64": 203, "aarch64": 122}
PRLIMIT64: Mapping[str, int] = {"x86_64": 302, "aarch64": 261}
FCNTL: Mapping[str, int] = {"x86_64": 72, "aarch64": 25}
IOCTL: Mapping[str, int] = {"x86_64": 16, "aarch64": 29}
PRCTL: Mapping[str, int] = {"x86_64": 157, "aarch64": 167}
SECCOMP: Mapping[str, int] = {"x86_64": 317, "aarch64": 277}

AF_UNIX, AF_INET, AF_INET6, IPPROTO_IP, IPPROTO_TCP = 1, 2, 10, 0, 6
AF_NETLINK, NETLINK_ROUTE = 16, 0
SOCK_STREAM, SOCK_DGRAM, SOCK_SEQPACKET = 1, 2, 5
SOCKET_FLAGS = (0, 0x800, 0x80000, 0x80800)
"""``SOCK_NONBLOCK`` and ``SOCK_CLOEXEC``, which are added to a socket's type."""
X32_BIT = 0x40000000
CLONE_PARENT, CLONE_THREAD = 0x8000, 0x10000
CLONE_NAMESPACES = 0x7E020000
"""All flags ``CLONE_NEW...``."""
O_ACCMODE, O_TRUNC = 3, 0x200
"""Access mode 3 opens a file neither for reading nor for writing, which Landlock allows everywhere."""
HARMLESS_IOCTLS: Mapping[str, int] = {
    "TCGETS": 0x5401,
    "TCGETS2": 0x802C542A,
    "TIOCGWINSZ": 0x5413,
    "FIONREAD": 0x541B,
    "FIONBIO": 0x5421,
    "FIONCLEX": 0x5450,
    "FIOCLEX": 0x5451,
    "FICLONE": 0x40049409,
}
"""All that a process without devices needs."""
DENIED_IOCTLS: Mapping[str, int] = {
    "TIOCSTI": 0x5412,
    "TIOCLINUX": 0x541C,
    "FIOSETOWN": 0x8901,
    "SIOCSPGRP": 0x8902,
    "FS_IOC_SETFLAGS": 0x40086602,
    "FS_IOC_FSSETXATTR": 0x401C5820,
    "FS_IOC_ENABLE_VERITY": 0x40806685,
    "FS_IOC_RESVSP": 0x40305828,
    "FS_IOC_RESVSP64": 0x4030582A,
    "FS_IOC_ZERO_RANGE": 0x40305839,
    "BTRFS_IOC_SNAP_CREATE": 0x50009401,
    "BTRFS_IOC_SNAP_CREATE_V2": 0x50009417,
    "BTRFS_IOC_SUBVOL_CREATE": 0x5000940E,
    "BTRFS_IOC_SUBVOL_CREATE_V2": 0x50009418,
    "BTRFS_IOC_SNAP_DESTROY": 0x5000940F,
    "BTRFS_IOC_SNAP_DESTROY_V2": 0x5000943F,
}
"""For a process with devices, whose drivers have commands of their own. The first two inject input into a terminal, the
next two choose who gets a descriptor's signals. The others change files that are open for reading, or reserve disk
space."""
DENIED_FCNTLS: Mapping[str, int] = {"F_SETOWN": 8, "F_SETOWN_EX": 15, "F_SETLEASE": 1024}
"""The first two choose who gets a descriptor's signals, which may be ``SIGKILL``. The last keeps others from opening a
file."""
PR_SET_PDEATHSIG = 1
"""Clearing it would let the worker outlive its parent."""
PR_SET_DUMPABLE = 4
"""It would hide what the process uses from the control process."""

# struct seccomp_data: int nr; u32 arch; u64 instruction_pointer; u64 args[6] (little endian)
_NR, _ARCH, _ARG0, _ARG1, _ARG2 = 0, 4, 16, 24, 32
_LOAD, _AND, _JUMP_EQUAL, _JUMP_AT_LEAST, _JUMP_BIT, _RETURN = 0x20, 0x54, 0x15, 0x35, 0x45, 0x06
_ALLOW, _KILL_PROCESS = 0x7FFF0000, 0x80000000
_REFUSE, _ABSENT = 0x00050000 | errno.EPERM, 0x00050000 | errno.ENOSYS


def filter_program(
    machine: str,
    pid: int,
    denied: Mapping[str, tuple[int, int]] = DENIED,
    *,
    has_devices: bool = False,
    may_fork: bool = False,
    has_cuda_socket: bool = False,
    is_server: bool = False,
    has_nccl: bool = False,
    has_udp: bool = False,
    may_run_programs: bool = False,
    is_isolated: bool = False,
) -> bytes:
    """Return the BPF program (8 bytes per instruction).

    Args:
        machine: a key of ``AUDIT_ARCH``.
        pid: the process to confine; it may signal and limit only itself.
        denied: numbers of the system calls to refuse, as in ``DENIED``.
        has_devices: whether it uses accelerators, whose drivers have ``ioctl`` commands of their own.
        may_fork: whether it may start copies of itself, which may set their own limits.
        has_cuda_socket: whether it may make the Unix socket that CUDA needs to start; ``denied`` must lack
            ``CUDA_CALLS``.
        is_server: whether it may make Unix stream sockets; ``denied`` must lack ``SERVER_CALLS``.
        has_nccl: whether it may make the Unix sockets of NCCL and CUDA. Stream sockets are still refused, because
            they reach the agent's admin socket and the engine's authentication.
        has_udp: whether it may make UDP sockets; ``denied`` must lack ``TCP_CALLS``.
        may_run_programs: whether it may start children, which cannot change their limits; ``denied`` must lack
            ``PROGRAM_CALLS``.
        is_isolated: whether it sees no process and no socket of others, so that it may signal and limit any process and
            make any Unix socket; ``denied`` must lack ``ISOLATED_CALLS``.
    """
    column = 0 if machine == "x86_64" else 1
    code = [_op(_LOAD, _ARCH), _op(_JUMP_EQUAL, AUDIT_ARCH[machine], 1, 0), _op(_RETURN, _KILL_PROCESS)]
    code.append(_op(_LOAD, _NR))
    if machine == "x86_64":
        code += [_op(_JUMP_AT_LEAST, X32_BIT, 0, 1), _op(_RETURN, _KILL_PROCESS)]
    code += [_op(_JUMP_AT_LEAST, NEWEST + 1, 0, 1), _op(_RETURN, _ABSENT)]
    for numbers in denied.values():
        if numbers[column] >= 0:
            code += [_op(_JUMP_EQUAL, numbers[column], 0, 1), _op(_RETURN, _REFUSE)]
    for number in (CLONE3, OPENAT2):
        code += [_op(_JUMP_EQUAL, number, 0, 1), _op(_RETURN, _ABSENT)]
    for number, flags in OPEN[machine].items():
        code += _when(
            number,
            [
                _op(_LOAD, _ARG0 + 8 * flags),
                _op(_AND, O_ACCMODE | O_TRUNC),
                _op(_JUMP_EQUAL, O_TRUNC, 2, 0),
                _op(_AND, O_ACCMODE),
                _op(_JUMP_EQUAL, O_ACCMODE, 0, 1),
                _op(_RETURN, _REFUSE),
                _op(_RETURN, _ALLOW),
            ],
        )
    if "socket" not in denied:
        unix = [SOCK_SEQPACKET] * (has_cuda_socket or has_nccl) + [SOCK_STREAM] * is_server + [SOCK_DGRAM] * has_nccl
        if is_isolated:
            unix = [SOCK_STREAM, SOCK_DGRAM, SOCK_SEQPACKET]
        code += _when(SOCKET[machine], _sockets(unix, has_tcp="connect" not in denied, has_udp=has_udp))
    code += _when(
        IOCTL[machine],
        _refuse_only(_ARG1, DENIED_IOCTLS.values()) if has_devices else _allow_only(_ARG1, HARMLESS_IOCTLS.values()),
    )
    code += _when(FCNTL[machine], _refuse_only(_ARG1, DENIED_FCNTLS.values()))
    if may_fork or is_isolated:
        code += _when(
            CLONE[machine],
            [_op(_LOAD, _ARG0), _op(_JUMP_BIT, CLONE_NAMESPACES, 0, 1), _op(_RETURN, _REFUSE), _op(_RETURN, _ALLOW)],
        )
    if not is_isolated:
        code += _processes(machine, pid, may_fork=may_fork, may_run_programs=may_run_programs)
    code.append(_op(_RETURN, _ALLOW))
    return b"".join(code)


def _processes(machine: str, pid: int, *, may_fork: bool, may_run_programs: bool) -> list[bytes]:
    """Decide the calls that start processes, act on others, or change how this one is limited and watched."""
    code: list[bytes] = []
    if may_fork:
        code += _when(PRLIMIT64[machine], _allow_only(_ARG0, (0,)))
    if may_run_programs:
        refused = CLONE_NAMESPACES | CLONE_PARENT
        code += _when(
            CLONE[machine],
            [_op(_LOAD, _ARG0), _op(_JUMP_BIT, refused, 0, 1), _op(_RETURN, _REFUSE), _op(_RETURN, _ALLOW)],
        )
    code += _when(
        CLONE[machine],
        [_op(_LOAD, _ARG0), _op(_JUMP_BIT, CLONE_THREAD, 1, 0), _op(_RETURN, _REFUSE), _op(_RETURN, _ALLOW)],
    )
    # A process of root could raise its limits: it may only read them, with a null pointer as the new limit.
    code += _when(
        PRLIMIT64[machine],
        [
            _op(_LOAD, _ARG2),
            _op(_JUMP_EQUAL, 0, 1, 0),
            _op(_RETURN, _REFUSE),
            _op(_LOAD, _ARG2 + 4),
            _op(_JUMP_EQUAL, 0, 1, 0),
            _op(_RETURN, _REFUSE),
            *_allow_only(_ARG0, (0, pid)),
        ],
    )
    for own_only, others in ((KILL, (pid,)), (TGKILL, (pid,)), (SCHED_SETAFFINITY, (0, pid))):
        code += _when(own_only[machine], _allow_only(_ARG0, others))
    code += _when(PRCTL[machine], _refuse_only(_ARG0, (PR_SET_PDEATHSIG, PR_SET_DUMPABLE)))
    return code


def _sockets(unix: Collection[int], *, has_tcp: bool, has_udp: bool) -> list[bytes]:
    """Decide a call of ``socket`` by its domain, type and protocol; ``unix``: the allowed types of Unix sockets."""
    code = [_op(_LOAD, _ARG0)]
    if types := [kind | flag for kind in unix for flag in SOCKET_FLAGS]:
        code += _when(AF_UNIX, _allow_only(_ARG1, types))
    if not has_tcp:
        return [*code, _op(_RETURN, _REFUSE)]
    return [
        *code,
        *_when(AF_NETLINK, _allow_only(_ARG2, (NETLINK_ROUTE,))),
        _op(_JUMP_EQUAL, AF_INET, 2, 0),
        _op(_JUMP_EQUAL, AF_INET6, 1, 0),
        _op(_RETURN, _REFUSE),
        _op(_LOAD, _ARG2),
        _op(_JUMP_EQUAL, IPPROTO_IP, 2, 0),
        _op(_JUMP_EQUAL, IPPROTO_TCP, 1, 0),
        _op(_RETURN, _REFUSE),
        *_allow_only(_ARG1, [kind | flag for kind in [SOCK_STREAM] + [SOCK_DGRAM] * has_udp for flag in SOCKET_FLAGS]),
    ]


def _op(code: int, operand: int, if_true: int = 0, if_false: int = 0) -> bytes:
    return struct.pack("<HBBI", code, if_true, if_false, operand)


def _when(number: int, block: list[bytes]) -> list[bytes]:
    """Run ``block``, which must always return, if the call is ``number``."""
    return [_op(_JUMP_EQUAL, number, 0, len(block)), *block]


def _allow_only(argument: int, values: Collection[int]) -> list[bytes]:
    """Compare the low 32 bits, as the kernel does: pids, flags and commands are ints."""
    return [*_found(argument, values), _op(_RETURN, _REFUSE), _op(_RETURN, _ALLOW)]


def _refuse_only(argument: int, values: Collection[int]) -> list[bytes]:
    """As ``_allow_only``."""
    return [*_found(argument, values), _op(_RETURN, _ALLOW), _op(_RETURN, _REFUSE)]


def _found(argument: int, values: Collection[int]) -> list[bytes]:
    """Skip the instruction that follows if the argument has one of these values."""
    tests = [_op(_JUMP_EQUAL, value, len(values) - at, 0) for at, value in enumerate(values)]
    return [_op(_LOAD, argument), *tests]
