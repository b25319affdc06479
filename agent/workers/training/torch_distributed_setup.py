"""Prepares a trainer for ``torch.distributed``, as torchrun does.

Source: "Environment Variables" in PyTorch's documentation of torchrun.
"""

import os
import resource
import socket
from collections.abc import Iterable
from pathlib import Path

from torch import distributed
from torch.distributed import device_mesh

from agent.logic.training.trainer_messages import AttemptFailed, Rank
from agent.workers.sandbox.host_network import close_unconnected_sockets, interface
from agent.workers.sandbox.job_network_namespace import enter_network, make_network
from agent.workers.sandbox.sandbox import prepare_for_threads

PORT = 29500
"""torchrun's default. Nothing else is in the processes' network."""


OPEN_FILES_MAX = 1024
"""Each may be a connection, whose buffers are the kernel's memory."""
_NEEDS_OPEN_NETWORK = "its operator can open the network for approved code: see docs/operate/many-machines.md"


def prepare_rank(rank: Rank, channel: int) -> None:
    """Enter the processes' network, and set what ``init_process_group`` reads.

    ``channel``: the socket to the control process, which belongs to the machine's network.

    Raises:
        AttemptFailed: the system allows no such network.
    """
    try:
        if rank.number:
            enter_network(rank.first)
        else:
            make_network()
    except OSError as error:
        raise AttemptFailed(
            "the system lets the agent make no network namespace",
            why=error.strerror or str(error),
            mend="see docs/compliance/approvals.md, or set [training.code] processes to 1",
        ) from None
    with socket.socket(fileno=os.dup(channel)) as inherited:
        # To a name that the kernel chooses; it can take no other from now on (unix(7), autobind).
        inherited.bind("")
    resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES_MAX, OPEN_FILES_MAX))
    number, processes = str(rank.number), str(rank.processes)
    os.environ.update(
        RANK=number,
        LOCAL_RANK=number,
        WORLD_SIZE=processes,
        LOCAL_WORLD_SIZE=processes,
        MASTER_ADDR="127.0.0.1",
        MASTER_PORT=str(PORT),
        GLOO_SOCKET_IFNAME="lo",
    )
    if distributed.is_gloo_available():
        # The first device lists the machine's PCI devices, which the sandbox does not allow later.
        distributed.ProcessGroupGloo.create_default_device()


def join_hosts(rank: Rank, folder: Path) -> None:
    """Meet the ranks on the site's other hosts through a file in ``folder``, and set what torchrun sets.

    Sealed ranks also connect now, because the sandbox will leave them only the connections that they have.
    """
    name, address = interface()
    os.environ.setdefault("GLOO_SOCKET_IFNAME", name)
    store = distributed.FileStore(str(folder / ".meeting"), rank.processes)  # type: ignore[attr-defined]
    if rank.number == 0:
        with socket.create_server((address, 0)) as free:
            store.set("master", f"{address} {free.getsockname()[1]}")
    store.set(f"host {rank.number}", socket.gethostname())
    hosts = [store.get(f"host {number}") for number in range(rank.processes)]
    master, port = store.get("master").decode().split()
    os.environ.update(
        RANK=str(rank.number),
        LOCAL_RANK=str(rank.local),
        WORLD_SIZE=str(rank.processes),
        LOCAL_WORLD_SIZE=str(hosts.count(hosts[rank.number])),
        MASTER_ADDR=master,
        MASTER_PORT=port,
    )
    prepare_for_threads()
    if rank.network == "open":
        distributed.ProcessGroupGloo.create_default_device()  # as in ``prepare_rank``
        return
    distributed.init_process_group("gloo", store=store, rank=rank.number, world_size=rank.processes)
    distributed.barrier()
    close_unconnected_sockets()
    for module in (distributed, distributed.distributed_c10d):
        vars(module).update(init_process_group=_use_existing_group, destroy_process_group=lambda *_, **__: None)
    for module in (distributed, distributed.distributed_c10d, device_mesh):
        vars(module).update(new_group=_use_default_group)


def _use_existing_group(backend: str | None = None, *_: object, **__: object) -> None:
    if backend is not None and "gloo" not in backend.lower():
        raise ValueError(f"this site allows only gloo, not {backend}; {_NEEDS_OPEN_NETWORK}")


def _use_default_group(
    ranks: Iterable[int] | None = None, _timeout: object = None, backend: str | None = None, *_: object, **__: object
) -> distributed.ProcessGroup | None:
    """Stand in for ``new_group``, which ``fully_shard`` calls for all ranks if there is a GPU."""
    _use_existing_group(backend)
    if ranks is not None and sorted(ranks) != list(range(distributed.get_world_size())):
        raise ValueError(f"this site allows only a process group of all ranks; {_NEEDS_OPEN_NETWORK}")
    return distributed.group.WORLD
