"""What a trainer says where the system allows no network namespace; tests/process has the processes."""

import errno

import pytest

from agent.logic.training.trainer_messages import AttemptFailed, Rank
from agent.workers.training import torch_distributed_setup


def test_a_system_without_namespaces_is_named_with_the_remedy(monkeypatch):
    def refuses(_shared_bytes) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(torch_distributed_setup, "make_network", refuses)
    with pytest.raises(AttemptFailed, match=r"no network namespace; Operation not.*docs/compliance/approvals.md"):
        torch_distributed_setup.prepare_rank(Rank(0, 2), -1)
