"""A model's own buffers become the sites' mean, from the first parameters through the gate to the round's result."""

import io
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

from agent.logic.training.trainer_messages import TrainRequest
from agent.workers.aggregation.parameter_files import parse
from agent.workers.training.model_size import size_of_model
from agent.workers.training.round_update import RoundUpdate
from agent.workers.training.start_parameters import start_from
from agent.workers.training.state_dicts import first_state, parameters_of, set_parameters, write_state
from tests.unit.workers.quantized_rounds import SMALL, aggregate, aggregate_ranges, apply, release
from tests.unit.workers.stored_parameters import content

JOB = replace(SMALL, code=bytes(32), outer_rate=1.0, outer_momentum=0.9)
RANGED = {"ranges": 2, "cuts_quantized_updates": True}
CODEBOOK = torch.tensor([[1.0, 2.0**-8], [3.0, -5.0]])


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer, self.norm = nn.Linear(300, 300), nn.BatchNorm1d(2)  # two chunks
        nn.init.zeros_(self.layer.bias)
        self.register_buffer("var", torch.ones(2))
        self.register_buffer("codebook", torch.zeros(2, 2))
        self.register_buffer("running_var", torch.zeros(2, 2))
        self.register_buffer("count", torch.tensor(0))
        self.register_buffer("mask", torch.ones(9, 9), persistent=False)


def first_parameters(model, job, share=()):
    write_state(first_state(model, share, job), "x", file := io.BytesIO())
    return file.getvalue()


def update_of(model, job, base, folder):
    request = TrainRequest(1, 0, "update")
    RoundUpdate(job, request, parse(base), (), folder, []).write(model, 1, folder / "update")
    return (folder / "update").read_bytes()


@pytest.mark.parametrize(
    ("keys", "amount"),
    [
        (RANGED, 2.5),
        ({}, 2.5),
        ({"result_bits": 32}, 2.5),
        ({"update_bits": 32}, 2.5),
        ({"update_bits": 32, "result_bits": 32}, 2.5),
        ({"update_bits": 32, "robust_rule": "median"}, 3),
    ],
)
def test_buffers_become_the_exact_mean_while_parameters_take_the_outer_step(tmp_path, keys, amount):
    job, model, updates = replace(JOB, **keys), Model(), []
    base = first_parameters(model, job)
    for trained, weight in ((1, 2), (3, 1), (5, 1)):
        set_parameters(model, parse(base), "x")
        model.var.fill_(trained / 16)
        model.codebook += trained * CODEBOOK
        model.running_var += trained * CODEBOOK
        model.count += 2 * trained
        model.layer.bias.data += trained
        updates.append((release(job, 1, update_of(model, job, base, tmp_path), base)[0], weight))
    ranges = aggregate_ranges(job, 1, base, updates) if job.ranges > 1 else [aggregate(job, 1, base, updates)]
    assert len(ranges) == job.ranges
    set_parameters(model, parse(apply(job, 1, base, ranges)[0] if job.has_small_results else ranges[0]), "x")
    assert model.var.tolist() == [amount / 16] * 2
    assert model.codebook.tolist() == model.running_var.tolist() == (amount * CODEBOOK).tolist()
    assert model.count == 2 * amount
    np.testing.assert_allclose(model.layer.bias.detach(), 1.9 * amount, rtol=1e-6)


def test_a_region_follows_the_marks_with_whole_updates_although_its_own_job_would_make_none(tmp_path):
    model, regional = Model(), replace(JOB, outer="none", result_bits=32)
    base = first_parameters(model, JOB)
    model.codebook += CODEBOOK
    update, _ = release(regional, 1, update_of(model, regional, base, tmp_path), base)
    assert parse(aggregate(regional, 1, base, [(update, 1)])).tensors["codebook"].tolist() == CODEBOOK.tolist()


@pytest.mark.parametrize("keys", [{"update_bits": 32}, {}, RANGED])
def test_a_late_update_counts_by_its_change_unless_that_makes_a_variance_negative(tmp_path, keys):
    job, model = replace(JOB, outer="none", result_bits=32, staleness_max=1, **keys), Model()
    first = first_parameters(model, job)

    def train(base, round_, variance):
        set_parameters(model, parse(base), "x")
        model.var.fill_(variance)
        model.norm.running_var.fill_(variance)
        model.layer.bias.data += 1
        model.count += 1
        return release(job, round_, update_of(model, job, base, tmp_path), base)[0]

    second = aggregate(job, 1, first, [(train(first, 1, 1 / 8), 1)])
    updates = [(train(second, 2, 1 / 8), 1), (train(first, 1, 3 / 8), 1, first)]
    third = parse(aggregate(job, 2, second, updates)).tensors
    assert third["var"].tolist() == third["norm.running_var"].tolist() == [2 / 8] * 2
    assert third["layer.bias"].tolist() == [2] * 300
    assert third["count"] == 2


def test_a_variance_in_half_precision_gets_no_rounding_error_of_the_mean(tmp_path):
    model = Model().bfloat16()
    base = parse(bytearray(first_parameters(model, JOB)))
    base.tensors["var"][:] = 0.999  # the model has 1
    model.var.fill_(2**-12)
    assert parse(update_of(model, JOB, base.content, tmp_path)).tensors["var"].tolist() == [2**-12] * 2


def test_only_shared_buffers_are_marked_and_counted_and_marks_reach_no_model():
    model, share = Model(), ("layer.*", "norm.*", "var")
    first = first_parameters(model, JOB, share)
    assert parse(first).tensors.keys() - model.state_dict().keys() == {"var is a buffer"}
    assert size_of_model(model, share, ties_once=False).buffer_values == 5 + 2
    start_from(first, other := Model(), share)
    assert torch.equal(other.layer.weight, model.layer.weight)


def test_a_job_that_takes_the_plain_mean_of_all_tensors_has_no_marks():
    model, job = Model(), replace(JOB, outer="none", update_bits=32, result_bits=32)
    assert first_parameters(model, job) == content(parameters_of(model, "x"))


def test_a_job_that_has_begun_without_marks_goes_on_without_them(tmp_path):
    model = Model()
    base = content(parameters_of(model, "x"))
    assert update_of(model, replace(JOB, result_bits=32), base, tmp_path) == base
