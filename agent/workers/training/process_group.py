"""What the processes of a trainer tell each other about a round. The values are on the CPU, so no GPU has to wait."""

from collections.abc import Sequence

import torch
from torch import distributed

from agent.logic.training.trainer_messages import Rank
from agent.workers.training.torch_distributed_setup import connect


def sum_over_ranks(values: Sequence[float], rank: Rank) -> list[float]:
    """Return each value's sum over all processes, which must all call this."""
    if rank.processes == 1:
        return [*values]
    connect()
    sums = torch.tensor(values, dtype=torch.float64, device="cpu")
    distributed.all_reduce(sums)
    return sums.tolist()


def is_true_at_any_rank(rank: Rank, *, is_true: bool) -> bool:
    """Return whether something holds in any of the processes, which must all call this."""
    return sum_over_ranks([float(is_true)], rank)[0] > 0
