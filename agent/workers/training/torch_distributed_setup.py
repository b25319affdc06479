"""Prepares a trainer for ``torch.distributed``, as torchrun does, and keeps its process group.

A process group ends with its round, unless something that outlives the round needs it: a kept model, or the shards of
one. The job's own calls of ``init_process_group`` and ``destroy_process_group`` then do nothing.

Source: "Environment Variables" in PyTorch's documentation of torchrun.
"""

import functools
import os
import resource
import socket
import warnings
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import distributed, nn
from torch.distributed import device_mesh
from torch.distributed.rendezvous import rendezvous

from agent.logic.training.trainer_messages import AttemptFailed, Rank
from agent.workers.sandbox import mount_namespace, nccl
from agent.workers.sandbox.host_network import close_unconnected_sockets, interface
from agent.workers.sandbox.job_network_namespace import enter_network, make_network
from agent.workers.sandbox.sandbox import prepare_for_threads
from agent.workers.training.sharded_tensors import has_shards
from agent.workers.training.site_permissions import PERMISSIONS

PORT = 29500
"""torchrun's default. Nothing else is in the processes' network."""


OPEN_FILES_MAX = 1024
"""Each may be a connection, whose buffers are the kernel's memory."""
NCCL_OPEN_FILES_MAX = 4096
"""NCCL also has one for each buffer that it shares with another GPU."""
_GLOO_INSTEAD = "the processes are connected by gloo; NCCL needs a GPU for each, and [training.code] nccl at this site"
_NEEDS_OPEN_NETWORK = "its operator can open the network for approved code: see docs/operate/many-machines.md"


@dataclass(slots=True)
class _GroupUse:
    """What needs the default process group."""

    processes: int = 1
    is_kept: bool = False
    model: nn.Module | None = None
    """The one that the job's code is training."""

    def is_needed(self) -> bool:
        is_sharded = self.model is not None and has_shards(self.model)
        return distributed.is_initialized() and (self.is_kept or is_sharded)


_use = _GroupUse()


def count_processes() -> int:
    """Return how many processes train the model together."""
    return _use.processes


def connect() -> None:
    """Connect the processes, unless the job's code has done that, and keep them connected from now on."""
    _use.is_kept = True
    if not distributed.is_initialized():
        start_group()


def start_group(*, may_use_nccl: bool = True) -> None:
    """Make the default process group; all processes must call this together.

    Tensors on GPUs go through NCCL if the site allows it and each process has a GPU of its own. The rest uses gloo.
    """
    if not (may_use_nccl and PERMISSIONS.has_nccl):
        distributed.init_process_group("gloo")
        return
    store, rank, processes = next(rendezvous("env://"))
    store = distributed.PrefixStore("atoll", store)  # type: ignore[attr-defined]
    has_gpu = torch.cuda.is_available() and distributed.is_nccl_available()
    store.set(f"gpu {rank}", str(torch.cuda.get_device_properties(None).uuid) if has_gpu else "none")
    gpus = {store.get(f"gpu {number}") for number in range(processes)} - {b"none"}
    backend = "cpu:gloo,cuda:nccl" if len(gpus) == processes else "gloo"
    distributed.init_process_group(backend, store=store, rank=rank, world_size=processes)


@contextmanager
def process_group_for(model: nn.Module, *, is_kept: bool) -> Iterator[None]:
    """End the process group that the job's code makes in this block, unless the model is kept or gets sharded."""
    _use.model, _use.is_kept = model, _use.is_kept or is_kept
    try:
        yield
        _use.is_kept = _use.is_kept or _use.is_needed()
    finally:
        _use.model = None
    if distributed.is_initialized() and not _use.is_kept:  # the next round makes it again
        distributed.destroy_process_group()


def _protect_group(processes: int) -> None:
    """Replace PyTorch's two functions before the job's code imports them by name."""
    _use.processes = processes
    initialise, destroy = distributed.init_process_group, distributed.destroy_process_group

    @functools.wraps(initialise)
    def init_process_group(backend: str | None = None, *args: Any, **kwargs: Any) -> None:
        if not _use.is_needed():
            initialise(backend, *args, **kwargs)
        elif "nccl" in str(backend).lower() and "nccl" not in distributed.get_backend_config():
            warnings.warn(_GLOO_INSTEAD, stacklevel=2)

    @functools.wraps(destroy)
    def destroy_process_group(group: distributed.ProcessGroup | None = None) -> None:
        if not (_use.is_needed() and group in (None, distributed.group.WORLD)):
            destroy(group)

    for module in (distributed, distributed.distributed_c10d):
        vars(module).update(init_process_group=init_process_group, destroy_process_group=destroy_process_group)


def prepare_rank(rank: Rank, channel: int, *, has_nccl: bool = False) -> None:
    """Enter the processes' network, and set what ``init_process_group`` reads.

    ``channel``: the socket to the control process, which belongs to the machine's network.

    Raises:
        AttemptFailed: the system allows no such network.
    """
    try:
        if rank.number:
            enter_network(rank.first, has_shared_memory=has_nccl)
        else:
            make_network(rank.processes * nccl.SHARED_BYTES_EACH if has_nccl else 0)
        if has_nccl:
            mount_namespace.enter()  # before any thread starts
    except OSError as error:
        if has_nccl:
            raise AttemptFailed(
                "the system lets the agent make no network and mount namespaces, which confine NCCL",
                why=error.strerror or str(error),
                mend="see docs/operate/gpus.md, or set [training.code] nccl to false",
            ) from None
        raise AttemptFailed(
            "the system lets the agent make no network namespace",
            why=error.strerror or str(error),
            mend="see docs/compliance/approvals.md, or set [training.code] processes to 1",
        ) from None
    with socket.socket(fileno=os.dup(channel)) as inherited:
        # To a name that the kernel chooses; it can take no other from now on (unix(7), autobind).
        inherited.bind("")
    files_max = OPEN_FILES_MAX
    if has_nccl:
        files_max = min(NCCL_OPEN_FILES_MAX, resource.getrlimit(resource.RLIMIT_NOFILE)[1])
        os.environ.update(nccl.PRIVATE_ENVIRONMENT)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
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
    _protect_group(rank.processes)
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
    _protect_group(rank.processes)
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
