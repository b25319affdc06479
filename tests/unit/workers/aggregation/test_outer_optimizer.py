"""The outer optimizers agree with their formulas, and a successor continues with the same bits."""

import os
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from agent.foundation.errors import Malformed
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.outer_optimizer import state_outline
from agent.workers.aggregation.parameter_files import VALUE_MAX, Floats, Parameters, Stored, create, parse, read, write
from tests.unit.workers.stored_parameters import JOB, outer_step, stored

RULES = ("momentum", "nesterov", "adam", "yogi")
SIZE = 70_000
"""More than a block."""


def outer(name: str, rate: float = 0.1) -> Job:
    return replace(JOB, outer=name, outer_rate=rate)


def parameters(values: Floats) -> Stored:
    return stored(Parameters("r/8", {"w": values.reshape(-1, 10)}))


def stepped(job: Job, base: Floats, mean: Floats, before: Stored | None) -> tuple[Floats, Stored]:
    return outer_step(job, parameters(base), mean, before)


def means(rounds: int) -> list[Floats]:
    random = np.random.default_rng(3)
    return [random.standard_normal(SIZE).astype(np.float32) for _ in range(rounds)]


def by_the_book(rule: Job, first: Floats, steps: list[Floats]) -> Floats:
    """The optimizer in float64, straight from its formula. ``steps``: the change of each round's mean."""
    x, m = first.astype(np.float64), np.zeros(SIZE)
    v = np.full(SIZE, rule.outer_floor**2)
    for d in steps:
        if rule.outer in ("momentum", "nesterov"):
            m = rule.outer_momentum * m + d
            x = x + rule.outer_rate * (d + rule.outer_momentum * m if rule.outer == "nesterov" else m)
            continue
        m = rule.outer_momentum * m + (1 - rule.outer_momentum) * d
        sign = np.sign(v - d.astype(np.float64) ** 2)
        grown = rule.outer_second * v + (1 - rule.outer_second) * d.astype(np.float64) ** 2
        v = v - (1 - rule.outer_second) * d**2.0 * sign if rule.outer == "yogi" else grown
        x = x + rule.outer_rate * m / (np.sqrt(v) + rule.outer_floor)
    return x.astype(np.float32)


@pytest.mark.parametrize("name", RULES)
def test_five_rounds_are_as_the_formulas_say(name: str) -> None:
    rule, steps = outer(name), means(5)
    base = first = means(6)[5]
    before: Stored | None = None
    for step in steps:
        base, before = stepped(rule, base, base + step, before)
    assert np.allclose(base, by_the_book(rule, first, steps), atol=2e-5)


@pytest.mark.parametrize("is_nesterov", [False, True])
def test_the_momenta_are_those_of_pytorch(*, is_nesterov: bool) -> None:
    rule, steps = outer("nesterov" if is_nesterov else "momentum"), means(4)
    base = first = means(5)[4]
    before: Stored | None = None
    weight = torch.nn.Parameter(torch.from_numpy(first.copy()))
    sgd = torch.optim.SGD([weight], lr=0.1, momentum=0.9, nesterov=is_nesterov)
    for step in steps:
        weight.grad = -torch.from_numpy(step.copy())
        sgd.step()
        base, before = stepped(rule, base, base + step, before)
    assert np.allclose(base, weight.detach().numpy(), atol=1e-5)


@pytest.mark.parametrize("name", RULES)
def test_a_successor_that_reads_what_was_left_makes_the_same_bytes(name: str, tmp_path: Path) -> None:
    rule, steps = outer(name), means(2)
    first, left = stepped(rule, steps[0] * 0, steps[0], None)
    with (tmp_path / "left").open("wb") as file:
        write(left, file)
    with (tmp_path / "left").open("rb") as file:
        taken_up = read(file.fileno())
    here, _ = stepped(rule, first, first + steps[1], left)
    there, after = stepped(rule, first, first + steps[1], taken_up)
    assert here.tobytes() == there.tobytes()
    anew, _ = stepped(rule, first, first + steps[1], None)
    assert anew.tobytes() != here.tobytes(), "what was left matters"
    assert set(after.tensors) == set(left.tensors)


def test_a_file_that_is_made_is_written_through_its_tensors(tmp_path: Path) -> None:
    outline = state_outline(parameters(np.zeros(SIZE, np.float32)), ("momentum/", "second/"))
    descriptor = os.open(tmp_path / "made", os.O_RDWR | os.O_CREAT)
    made = create(outline, descriptor)
    os.close(descriptor)
    made.tensors["second/w"].reshape(-1)[7] = 3.5
    found = parse((tmp_path / "made").read_bytes())
    assert found.outline() == outline.outline()
    assert found.label == "r/8"
    assert found.tensors["second/w"].reshape(-1)[7] == 3.5
    assert not found.tensors["momentum/w"].any()


def test_what_another_optimizer_left_or_is_no_number_is_refused() -> None:
    base = np.zeros(SIZE, np.float32)
    _, left = stepped(outer("momentum"), base, base + 1, None)
    with pytest.raises(Malformed, match="'second/w' is missing"):
        stepped(outer("adam"), base, base, left)
    left.tensors["momentum/w"].reshape(-1)[5] = np.inf
    with pytest.raises(Malformed, match="not finite"):
        stepped(outer("momentum"), base, base, left)
    with pytest.raises(Malformed, match="'w' is not finite"):
        stepped(outer("momentum", rate=100.0), base, base + np.float32(3e38), None)


@pytest.mark.parametrize("name", ["adam", "yogi"])
def test_no_round_leaves_what_none_can_go_on_from(name: str) -> None:
    """A step of 1e20 is finite, its square is not; with the largest values that a mean can have it is."""
    base = np.zeros(SIZE, np.float32)
    wild = base.copy()
    wild[7] = 1e20
    with pytest.raises(Malformed, match="not finite"):
        stepped(outer(name), base, wild, None)
    wild[7] = VALUE_MAX
    made, after = stepped(outer(name), base, wild, None)
    assert np.isfinite(after.values).all()
    stepped(outer(name), made, made + np.float32(0.01), after)


@pytest.mark.parametrize("name", RULES)
def test_running_statistics_become_their_mean(name: str) -> None:
    """A step beyond it could make a variance negative."""
    shapes = {"norm.num_batches_tracked": (), "norm.running_var": (80_000,), "norm.weight": (40_000,)}
    base = stored(Parameters("r/8", {key: np.ones(shape, np.float32) for key, shape in shapes.items()}))
    mean, _ = outer_step(outer(name, rate=1.5), base, np.full(120_001, 0.01, np.float32), None)
    assert (mean[:80_001] == np.float32(0.01)).all()
    assert not (mean[80_001:] == np.float32(0.01)).any()
