"""Prepares a trainer for ``torch.distributed``, as torchrun does.

Source: "Environment Variables" in PyTorch's documentation of torchrun.
"""

import os
import resource
import socket

from torch import distributed

from agent.training.trainer_messages import AttemptFailed, Rank
from agent.workers.sandbox.job_network_namespace import enter_network, make_network

PORT = 29500
"""torchrun's default. Nothing else is in the processes' network."""


OPEN_FILES_MAX = 1024
"""Each may be a connection, whose buffers are the kernel's memory."""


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
