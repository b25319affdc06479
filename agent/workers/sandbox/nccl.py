"""What NCCL needs between the processes of one machine, beside their network.

- TCP to find each other (``bootstrap.cc``, ``proxy.cc``), over loopback if there is nothing else (``misc/socket.cc``).
- Unix datagram sockets with abstract names, to pass descriptors of GPU memory (``os/linux_ipcsocket.cc``). It does not
  start without them (``ncclProxyInit``).
- Files in ``/dev/shm``, which it extends with ``fallocate`` and maps (``os/linux.cc``). All processes must see the same
  file system there (``init.cc``).
- ``/sys`` for the topology (``graph/xml.cc``, ``os/linux.cc``), and the machine's boot id (``misc/utils.cc``).

It locks no memory itself, starts no process, and carries on if it cannot raise its limit of open files.

Source: NCCL 2.30.7; the paths are those below ``src``.
"""

from typing import Final

NCCL_READS: Final = ("/sys", "/proc/sys/kernel/random/boot_id", "/etc/hosts", "/etc/nccl.conf", "/etc/libibverbs.d")
INFINIBAND: Final = "/dev/infiniband"
SHARED_BYTES_EACH: Final = 256 << 20
"""Size of the private ``/dev/shm`` for each process. A connection without peer-to-peer access takes about 10 MiB."""
PRIVATE_ENVIRONMENT: Final = {
    "NCCL_SOCKET_IFNAME": "lo",
    "NCCL_IB_DISABLE": "1",  # InfiniBand would lead out of the private network, so its devices are hidden
    "NCCL_MNNVL_ENABLE": "0",  # as is NVLink to other machines
    "NCCL_RAS_ENABLE": "0",  # nobody could reach its port
    "NCCL_DEBUG": "WARN",  # otherwise an error does not say which call has failed
}
