"""A network for the processes of one job at this site, which reaches nothing else.

PyTorch's processes exchange tensors over TCP (``torch.distributed`` with gloo). They get a network namespace with
nothing but a loopback interface: the site's own services, other programs and other machines are not in it. The first
process makes it and the others enter it, before each confines itself.

An ordinary user may make a network namespace inside a user namespace of its own, if the system allows that. There it
has all capabilities, which each process gives up again.

Sources: namespaces(7), user_namespaces(7), netdevice(7), capset(2).
"""

import ctypes
import fcntl
import os
import socket
import struct

_CLONE_NEWUSER, _CLONE_NEWNET = 0x10000000, 0x40000000
_SIOCSIFFLAGS, _IFF_UP = 0x8914, 0x1
_CAPABILITY_VERSION_3 = 0x20080522

_libc = ctypes.CDLL(None, use_errno=True)


def make_network() -> None:
    """Move this process into an empty network with a loopback interface.

    Raises:
        OSError: the system does not allow it.
    """
    _check(_libc.unshare(_CLONE_NEWUSER | _CLONE_NEWNET))
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, _SIOCSIFFLAGS, struct.pack("16sH14x", b"lo", _IFF_UP))
    _drop_capabilities()


def enter_network(pid: int) -> None:
    """Move this process into the network that process ``pid`` of the same user has made.

    Raises:
        OSError: the system does not allow it.
    """
    for name, kind in (("user", _CLONE_NEWUSER), ("net", _CLONE_NEWNET)):
        namespace = os.open(f"/proc/{pid}/ns/{name}", os.O_RDONLY | os.O_CLOEXEC)
        try:
            _check(_libc.setns(namespace, kind))
        finally:
            os.close(namespace)
    _drop_capabilities()


def _drop_capabilities() -> None:
    none = struct.pack("6I", *[0] * 6)
    _check(_libc.capset(struct.pack("Ii", _CAPABILITY_VERSION_3, 0), none))


def _check(outcome: int) -> None:
    if outcome != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
