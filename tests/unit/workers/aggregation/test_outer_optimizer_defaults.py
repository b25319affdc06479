"""Outer optimizers with default settings train a model on real images."""

from pathlib import Path

import numpy as np
import pytest

from agent.foundation.ids import JobId
from agent.logic.federation.job_spec import parse_job_spec
from agent.workers.aggregation.parameter_files import Parameters, Stored, parse
from agent.workers.training.state_dicts import parameters_of, set_parameters
from tests.unit.workers.recipes_bench import Dataset, build, evaluate, load, train_locally
from tests.unit.workers.stored_parameters import content, outer_step

MNIST = Path(__file__).parents[4] / ".cache/mnist"
SITES, IMAGES, ROUNDS = 2, 500, 8


@pytest.fixture(scope="module")
def data() -> list[Dataset]:
    whole = load(MNIST)
    parts = [slice(n * IMAGES, (n + 1) * IMAGES) for n in range(SITES)]
    return [
        Dataset(
            whole.images[part], whole.labels[part], whole.holdout_images[:1000], whole.holdout_labels[:1000], whole.side
        )
        for part in parts
    ]


def stored(parameters: Parameters) -> Stored:
    """Writable, unlike ``stored_parameters.stored``."""
    return parse(bytearray(content(parameters)))


def accuracy(data: list[Dataset], outer: str, recipe: str) -> float:
    """Accuracy after the last round of a job with default settings."""
    raw = {"name": "a", "recipe": recipe, "dataset": "b", "outer": outer}
    job = parse_job_spec(raw).job(identifier=JobId("a-00000001"), committee=())
    side, left = data[0].side, None
    model = build(recipe, side, job.seed)
    now = stored(parameters_of(model, "x"))
    for round_ in range(1, ROUNDS + 1):
        updates = []
        for site, part in enumerate(data):
            set_parameters(model, now, "x")
            train_locally(model, part, job, round_, site)
            updates.append(stored(parameters_of(model, "x")).values)
        mean = np.mean(updates, axis=0, dtype=np.float32)
        if job.outer != "none":
            mean, left = outer_step(job, now, mean, left)
        now.values[:] = mean
    set_parameters(model, now, "x")
    return evaluate(model, data[0])["accuracy"]


@pytest.mark.slow
def test_every_outer_optimizer_learns_about_as_much_as_the_plain_mean(data: list[Dataset]) -> None:
    plain = accuracy(data, "none", "mnist-2nn")
    assert plain > 0.6
    for outer in ("momentum", "nesterov", "adam", "yogi"):
        assert accuracy(data, outer, "mnist-2nn") > plain - 0.1, outer
