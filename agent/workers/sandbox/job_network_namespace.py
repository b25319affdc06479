"""A network for the processes of one job at this site, which reaches nothing else.

PyTorch's processes exchange tensors over TCP (``torch.distributed`` with gloo). They get a network namespace with
nothing but a loopback interface: the site's own services, other programs and other machines are not in it. The first
process makes it and the others enter it, before each confines itself.

An ordinary user may make a network namespace inside a user namespace of its own, if the system allows that. There it
has all capabilities, which each process gives up again.

Sources: namespaces(7), user_namespaces(7), netdevice(7), ioctl_ns(2).
"""

import ctypes
import fcntl
import os
import socket
import struct
from pathlib import Path

from agent.workers.sandbox.user_namespace import CLONE_NEWUSER, check, drop_capabilities, enter_user_namespace

_CLONE_NEWNET = 0x40000000
_NS_GET_USERNS = 0xB701
_SIOCSIFFLAGS, _IFF_UP = 0x8914, 0x1

_libc = ctypes.CDLL(None, use_errno=True)


def make_network() -> None:
    """Move this process into an empty network with a loopback interface.

    Raises:
        OSError: the system does not allow it.
    """
    enter_user_namespace(_CLONE_NEWNET)
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, _SIOCSIFFLAGS, struct.pack("16sH14x", b"lo", _IFF_UP))
    drop_capabilities()


def enter_network(pid: int) -> None:
    """Move this process into the network that process ``pid`` of the same user has made.

    Raises:
        OSError: the system does not allow it.
    """
    # The network's owner, and not that process's user namespace: without Landlock it has entered a further one.
    with Path(f"/proc/{pid}/ns/net").open("rb") as network, os.fdopen(fcntl.ioctl(network, _NS_GET_USERNS)) as owner:
        check("setns", _libc.setns(owner.fileno(), CLONE_NEWUSER))
        check("setns", _libc.setns(network.fileno(), _CLONE_NEWNET))
    drop_capabilities()
