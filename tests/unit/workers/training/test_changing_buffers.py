"""The warning of buffers that training changes, and that a job treats like parameters."""

from dataclasses import replace

import pytest
import torch
from torch import nn

from agent.workers.aggregation.parameter_files import Parameters
from agent.workers.training.changing_buffers import warn_of_changed_buffers
from agent.workers.training.state_dicts import first_state
from tests.unit.workers.stored_parameters import JOB

CHANGED = ("spread", "table", "running_var", "count", "personal", "weight")


@pytest.mark.parametrize(
    ("keys", "named"),
    [
        ({}, []),
        ({"outer": "nesterov"}, ["spread", "table"]),
        ({"update_bits": 4}, ["table", "running_var"]),
        ({"update_bits": 4, "outer": "nesterov", "takes_run": True}, []),
        ({"update_bits": 4, "outer": "nesterov", "round_steps": 5}, []),
    ],
)
def test_only_shared_buffers_that_have_changed_and_do_not_become_the_mean_are_named(keys, named):
    model, job = nn.Linear(2, 2), replace(JOB, code=bytes(32), **keys)
    for name, shape in {"spread": (2,), "table": (2, 2), "running_var": (1, 2), "personal": (2, 2)}.items():
        model.register_buffer(name, torch.ones(shape))
    model.register_buffer("count", torch.tensor(0))
    model.register_buffer("constant", torch.full((2, 2), 0.1, dtype=torch.bfloat16))
    state = first_state(model, ["[!p]*"], job)
    start = Parameters("label", {name: tensor.float().numpy().copy() for name, tensor in state.items()})
    start.tensors["constant"][:] = 0.1  # a master copy has more digits
    assert not warn_of_changed_buffers(job, model, start)
    for name in CHANGED:
        getattr(model, name).data += 1
    warning = warn_of_changed_buffers(job, model, start)
    assert [name for name in model.state_dict() if repr(name) in warning] == named
    assert bool(warning) == bool(named)
