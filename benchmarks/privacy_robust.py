"""Three bad sites of ten against Atoll's aggregation rules, in one process.

MNIST in ten shares of uneven classes (Dirichlet 0.5), a network of 784-64-10, 20 rounds of 30 steps, accuracy on the
10,000 test images. The bad sites know the honest changes, and send their mean reversed and ten times as long, or their
mean less 1.5 standard deviations (Baruch et al. 2019). The clean run has ten honest sites and the plain mean. Medians
of three seeds.
"""

import io
import statistics
from collections.abc import Callable
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray
from report import Row, row
from training_mnist import load

from agent.foundation.ids import JobId
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.aggregation import RULES
from agent.workers.aggregation.blockwise import blocks, make_all, within
from agent.workers.aggregation.parameter_files import Floats, Parameters, Stored, parse, write
from agent.workers.aggregation.updates import Updates

TITLE = "Three bad sites of ten, in one process"
SITES, BAD, ROUNDS, STEPS, BATCH, RATE = 10, 3, 20, 30, 32, 0.2
FIRST, SECOND = 784 * 64, 64 * 10
JOB = Job(JobId("robust-00000001"), "mnist-2nn", "digits", (), 1, 1, 8, 0.1, 1, 1, 60.0, "", ())
Attack = Callable[[Floats], Floats]
ATTACKS: dict[str, Attack] = {
    "reversed": lambda good: -10 * good.mean(0),
    "1.5 deviations off": lambda good: good.mean(0) - 1.5 * good.std(0),
}
Images = tuple[Floats, NDArray[np.uint8]]


def rows(*, quick: bool) -> list[Row]:
    """Measure."""
    train, test = ((images / np.float32(255), labels) for images, labels in map(load, ("train", "t10k")))

    def accuracy(rule: str, attack: Attack | None = None) -> float:
        seeds = range(1 if quick else 3)
        return statistics.median(_accuracy(train, test, rule, attack, seed) for seed in seeds)

    clean = accuracy("mean")
    found = [row("accuracy without bad sites", accuracy("trimmed"), "%", others={"mean": clean})]
    for name, attack in ATTACKS.items():
        others = {rule: clean - accuracy(rule, attack) for rule in ("mean", "median")}
        lost = clean - accuracy("trimmed", attack)
        found.append(row(f"`trimmed` loses, bad updates {name}", lost, "points", 1, others=others))
    return found


@np.errstate(all="ignore")
def _accuracy(train: Images, test: Images, rule: str, attack: Attack | None, seed: int) -> float:
    rng, owner = np.random.default_rng(seed), np.empty(len(train[1]), int)
    for digit in range(10):
        of_digit = train[1] == digit
        owner[of_digit] = rng.choice(SITES, of_digit.sum(), p=rng.dirichlet([0.5] * SITES))
    shares = [np.flatnonzero(owner == site) for site in range(SITES - BAD * bool(attack))]
    base = rng.standard_normal(FIRST + SECOND, np.float32) / 20
    for _ in range(ROUNDS):
        made = [_trained(base, train, rng.choice(own, (STEPS, BATCH))) for own in shares]
        if attack:
            made += [base + attack(np.array(made) - base)] * BAD
        if not np.abs(made).max() < 1e6:  # diverged
            break
        base = _combined(rule, base, made)
    first, second = _layers(base)
    return 100 * float(((np.maximum(test[0] @ first, 0) @ second).argmax(1) == test[1]).mean())


def _layers(values: Floats) -> tuple[Floats, Floats]:
    return values[:FIRST].reshape(784, 64), values[FIRST:].reshape(64, 10)


def _trained(base: Floats, train: Images, batches: NDArray[np.int64]) -> Floats:
    first, second = _layers(values := base.copy())
    for batch in batches:
        inputs = train[0][batch]
        hidden = np.maximum(inputs @ first, 0)
        scores = hidden @ second
        error = np.exp(scores - scores.max(1, keepdims=True))
        error /= error.sum(1, keepdims=True)
        error[range(BATCH), train[1][batch]] -= 1
        error *= RATE / BATCH
        first -= inputs.T @ (error @ second.T * (hidden > 0))
        second -= hidden.T @ error
    return values


def _combined(rule: str, base: Floats, made: list[Floats]) -> Floats:
    updates, result = Updates(_stored(base)), np.empty_like(base)
    for update in made:
        updates.include(_stored(update), STEPS * BATCH)
    job = replace(JOB, bad_sites_max=BAD)
    make_all(RULES[rule](updates, job), blocks(updates.like), 1, place=within(result))
    return result


def _stored(values: Floats) -> Stored:
    write(Parameters("robust/1", {"w": values}), file := io.BytesIO())
    return parse(file.getvalue())
