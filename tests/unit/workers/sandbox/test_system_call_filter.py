"""The system call filter of both architectures, run by a simple BPF interpreter."""

import errno
import fcntl
import os
import struct
from collections.abc import Mapping
from socket import (
    AF_INET,
    AF_INET6,
    AF_NETLINK,
    AF_PACKET,
    AF_UNIX,
    IPPROTO_SCTP,
    IPPROTO_TCP,
    SOCK_CLOEXEC,
    SOCK_DGRAM,
    SOCK_NONBLOCK,
    SOCK_RAW,
    SOCK_STREAM,
)

import pytest

from agent.workers.sandbox.system_call_filter import (
    AUDIT_ARCH,
    CLONE,
    CLONE3,
    CLONE_THREAD,
    DENIED,
    DENIED_IOCTLS,
    FCNTL,
    IOCTL,
    KILL,
    NEWEST,
    OPEN,
    OPENAT2,
    PRLIMIT64,
    SCHED_SETAFFINITY,
    SOCKET,
    TCP_CALLS,
    TGKILL,
    X32_BIT,
    filter_program,
)

ME, OTHER = 4242, 4243
ALLOW, KILL_PROCESS = 0x7FFF0000, 0x80000000
REFUSE, ABSENT = 0x50000 | errno.EPERM, 0x50000 | errno.ENOSYS
MACHINES = sorted(AUDIT_ARCH)


def verdict(
    machine: str,
    number: int,
    *arguments: int,
    arch: int | None = None,
    has_devices: bool = False,
    may_fork: bool = False,
    denied: Mapping[str, tuple[int, int]] = DENIED,
) -> int:
    padded = [*arguments, *[0] * (6 - len(arguments))]
    call = struct.pack("<iIQ6Q", number, arch or AUDIT_ARCH[machine], 0, *padded)
    code = filter_program(machine, ME, denied, has_devices=has_devices, may_fork=may_fork)
    program = list(struct.iter_unpack("<HBBI", code))
    at, loaded = 0, 0
    while True:
        code, if_true, if_false, operand = program[at]
        at += 1
        match code:
            case 0x20:
                (loaded,) = struct.unpack_from("<I", call, operand)
            case 0x06:
                return int(operand)
            case 0x15:
                at += if_true if loaded == operand else if_false
            case 0x35:
                at += if_true if loaded >= operand else if_false
            case 0x54:
                loaded &= operand
            case 0x45:
                at += if_true if loaded & operand else if_false
            case _:
                raise AssertionError(hex(code))


@pytest.mark.parametrize("machine", MACHINES)
def test_denied_calls_are_refused_and_all_others_pass(machine: str) -> None:
    column = 0 if machine == "x86_64" else 1
    denied = {numbers[column] for numbers in DENIED.values()} - {-1}
    special = {table[machine] for table in (CLONE, KILL, TGKILL, PRLIMIT64, IOCTL)}
    special |= {CLONE3, OPENAT2}
    assert not denied & special
    for number in set(range(NEWEST + 1)) - special:
        assert verdict(machine, number) == (REFUSE if number in denied else ALLOW), number


@pytest.mark.parametrize("machine", MACHINES)
def test_calls_of_newer_kernels_are_absent_until_somebody_has_judged_them(machine: str) -> None:
    for number in (NEWEST + 1, 500, 1000):
        assert verdict(machine, number) == ABSENT


@pytest.mark.parametrize("machine", MACHINES)
@pytest.mark.parametrize("number", [463, 466, 469])
def test_metadata_of_files_is_refused_to_the_calls_of_linux_6(machine: str, number: int) -> None:
    assert verdict(machine, number) == REFUSE  # setxattrat, removexattrat, file_setattr


@pytest.mark.parametrize("machine", MACHINES)
def test_threads_start_and_processes_do_not(machine: str) -> None:
    assert verdict(machine, CLONE[machine], CLONE_THREAD | 0x3D0F00) == ALLOW
    assert verdict(machine, CLONE[machine], 17) == REFUSE
    assert verdict(machine, CLONE3, 0) == ABSENT


@pytest.mark.parametrize("machine", MACHINES)
@pytest.mark.parametrize("call", [KILL, TGKILL, PRLIMIT64, SCHED_SETAFFINITY])
def test_a_worker_signals_and_limits_nobody_but_itself(machine: str, call: dict[str, int]) -> None:
    assert verdict(machine, call[machine], ME) == ALLOW
    for other in (OTHER, 1, 2**64 - 1):
        assert verdict(machine, call[machine], other) == REFUSE
    assert verdict(machine, call[machine], 0) == (REFUSE if call in (KILL, TGKILL) else ALLOW)


@pytest.mark.parametrize("machine", MACHINES)
@pytest.mark.parametrize("has_devices", [False, True])
def test_nothing_is_typed_into_a_terminal_and_no_attribute_of_a_file_set(machine: str, *, has_devices: bool) -> None:
    for command in DENIED_IOCTLS.values():
        assert verdict(machine, IOCTL[machine], 0, command, has_devices=has_devices) == REFUSE
    assert verdict(machine, IOCTL[machine], 0, 0x5401, has_devices=has_devices) == ALLOW
    of_a_driver = verdict(machine, IOCTL[machine], 0, 0xC020462A, has_devices=has_devices)
    assert of_a_driver == (ALLOW if has_devices else REFUSE)


@pytest.mark.parametrize("machine", MACHINES)
def test_a_file_is_emptied_only_by_opening_it_for_writing(machine: str) -> None:
    read, write, both, neither, truncate = os.O_RDONLY, os.O_WRONLY, os.O_RDWR, 3, os.O_TRUNC
    high = 7 << 32  # the kernel ignores this half
    for number, index in OPEN[machine].items():
        before = [high | truncate] * index
        for flags in (read, write, both, write | truncate, both | truncate | os.O_CREAT, os.O_PATH):
            assert verdict(machine, number, *before, high | flags) == ALLOW, flags
        for flags in (read | truncate, truncate | os.O_CREAT | os.O_CLOEXEC, neither, neither | truncate):
            assert verdict(machine, number, *before, high | flags) == REFUSE, flags
    assert verdict(machine, OPENAT2) == ABSENT


def test_every_way_to_open_a_file_is_known() -> None:
    assert OPEN == {"x86_64": {2: 1, 257: 2}, "aarch64": {56: 2}}
    assert DENIED["truncate"] == (76, 45)


@pytest.mark.parametrize("machine", MACHINES)
def test_no_other_process_gets_the_signals_of_a_descriptor(machine: str) -> None:
    for command in (fcntl.F_SETOWN, 15, fcntl.F_SETLEASE):
        assert verdict(machine, FCNTL[machine], 0, command, OTHER) == REFUSE
    for command in (fcntl.F_SETFD, fcntl.F_SETFL, fcntl.F_SETLK, fcntl.F_DUPFD_CLOEXEC):
        assert verdict(machine, FCNTL[machine], 0, command) == ALLOW


@pytest.mark.parametrize("machine", MACHINES)
def test_a_foreign_calling_convention_kills(machine: str) -> None:
    assert verdict(machine, 0, arch=0x40000003) == KILL_PROCESS
    assert verdict("x86_64", X32_BIT | 1) == KILL_PROCESS


@pytest.mark.parametrize("machine", MACHINES)
def test_a_process_with_a_network_of_its_own_gets_tcp_and_nothing_else(machine: str) -> None:
    denied = {name: numbers for name, numbers in DENIED.items() if name not in TCP_CALLS}
    allowed = [
        (AF_INET, SOCK_STREAM, 0),
        (AF_INET, SOCK_STREAM | SOCK_CLOEXEC, IPPROTO_TCP),
        (AF_INET6, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0),
        (AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, 0),  # lists the interfaces
    ]
    refused = [
        (AF_UNIX, SOCK_STREAM, 0),
        (AF_INET, SOCK_DGRAM, 0),
        (AF_INET, SOCK_RAW, IPPROTO_TCP),
        (AF_INET, SOCK_STREAM, IPPROTO_SCTP),
        (AF_NETLINK, SOCK_RAW, 12),  # netfilter
        (AF_PACKET, SOCK_RAW, 0),
    ]
    for arguments in allowed:
        assert verdict(machine, SOCKET[machine], *arguments, denied=denied) == ALLOW, arguments
        assert verdict(machine, SOCKET[machine], *arguments) == REFUSE
    for arguments in refused:
        assert verdict(machine, SOCKET[machine], *arguments, denied=denied) == REFUSE, arguments


@pytest.mark.parametrize("machine", MACHINES)
def test_a_process_that_may_fork_gets_no_namespaces_and_limits_only_itself(machine: str) -> None:
    sigchld, new_user, new_network = 17, 0x10000000, 0x40000000
    assert verdict(machine, CLONE[machine], sigchld, may_fork=True) == ALLOW
    for flag in (new_user, new_network):
        assert verdict(machine, CLONE[machine], sigchld | flag, may_fork=True) == REFUSE
    assert verdict(machine, PRLIMIT64[machine], 0, 2, 0x1000, may_fork=True) == ALLOW
    assert verdict(machine, PRLIMIT64[machine], OTHER, 2, 0x1000, may_fork=True) == REFUSE
