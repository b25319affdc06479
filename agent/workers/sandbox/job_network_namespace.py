"""A network for the processes of one job at this site, which reaches nothing else.

PyTorch's processes exchange tensors over TCP (``torch.distributed`` with gloo). They get a network namespace with
nothing but a loopback interface: the site's own services, other programs and other machines are not in it. The first
process makes it and the others enter it, before each confines itself. For NCCL they also share a ``/dev/shm`` that
nobody else sees, and that is freed when the last of them ends.

An ordinary user may make a network namespace inside a user namespace of its own, if the system allows that. There it
has all capabilities, which each process gives up again.

Run as a module, it tries all that, and exits with the reason if the system refuses.

Sources: namespaces(7), user_namespaces(7), netdevice(7), ioctl_ns(2), tmpfs(5).
"""

import ctypes
import fcntl
import os
import socket
import struct
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

from agent.workers.sandbox import mount_namespace
from agent.workers.sandbox.user_namespace import CLONE_NEWUSER, check, drop_capabilities, enter_user_namespace

SHARED_MEMORY = Path("/dev/shm")  # noqa: S108 - NCCL keeps its buffers there
SHARED_FILES_MAX = 16_384
"""Files in the private ``/dev/shm``. NCCL makes a few for each pair of processes and channel."""

_CLONE_NEWNET, _CLONE_NEWNS = 0x40000000, 0x20000
_MS_NOSUID_NODEV_NOEXEC = 2 | 4 | 8
_NS_GET_USERNS = 0xB701
_SIOCSIFFLAGS, _IFF_UP = 0x8914, 0x1

_libc = ctypes.CDLL(None, use_errno=True)


def make_network(shared_bytes: int = 0) -> None:
    """Move this process into an empty network with a loopback interface.

    ``shared_bytes``: the size of the private ``/dev/shm``; 0: there is none.

    Raises:
        OSError: the system does not allow it.
    """
    enter_user_namespace(_CLONE_NEWNET | (_CLONE_NEWNS if shared_bytes else 0))
    start_loopback()
    if shared_bytes:
        options = f"size={shared_bytes},nr_inodes={SHARED_FILES_MAX},mode=700".encode()
        flags = ctypes.c_ulong(_MS_NOSUID_NODEV_NOEXEC)
        check("mount", _libc.mount(b"tmpfs", bytes(SHARED_MEMORY), b"tmpfs", flags, options))
        # For ``enter_network``, since this process will move on to a namespace that shows less. The descriptor is of
        # no use in the sandbox, which refuses ``setns``.
        os.open("/proc/self/ns/mnt", os.O_RDONLY)
    drop_capabilities()


def start_loopback() -> None:
    """Bring up the loopback interface of a network namespace that this process has made."""
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, _SIOCSIFFLAGS, struct.pack("16sH14x", b"lo", _IFF_UP))


def enter_network(pid: int, *, has_shared_memory: bool = False) -> None:
    """Move this process into the network that process ``pid`` of the same user has made.

    Raises:
        OSError: the system does not allow it.
    """
    with ExitStack() as files:
        network = files.enter_context(Path(f"/proc/{pid}/ns/net").open("rb"))
        # The network's owner, and not that process's user namespace: it may have entered a further one.
        owner = files.enter_context(os.fdopen(fcntl.ioctl(network, _NS_GET_USERNS)))
        namespaces = {CLONE_NEWUSER: owner.fileno(), _CLONE_NEWNET: network.fileno()}
        if has_shared_memory:
            namespaces[_CLONE_NEWNS] = files.enter_context(_find_mounts(pid).open("rb")).fileno()
        for kind, descriptor in namespaces.items():
            check("setns", _libc.setns(descriptor, kind))
    drop_capabilities()


def _find_mounts(pid: int) -> Path:
    """Return the descriptor of the mount namespace that ``make_network`` has left open in that process."""
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # it was closed meanwhile
            if str(descriptor.readlink()).startswith("mnt:"):
                return descriptor
    raise OSError(0, "the first process has no shared memory")


if __name__ == "__main__":
    try:
        make_network(shared_bytes=1 << 20 if "--nccl" in sys.argv else 0)
        if "--nccl" in sys.argv:
            mount_namespace.show_only({SHARED_MEMORY: mount_namespace.Access.WRITE})
    except OSError as error:
        sys.exit(error.strerror)
