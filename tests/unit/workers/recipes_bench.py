"""A job, and data that any model can learn."""

import tempfile
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from agent.foundation.ids import JobId
from agent.logic.training.trainer_messages import LocalData
from agent.wire.catalog_documents import Job
from agent.workers.data.idx_images import read_idx_images
from agent.workers.training import default_loop
from agent.workers.training.job_code import JobCode
from agent.workers.training.recipes import shipped as recipes
from agent.workers.training.seeding import seed_everything

JOB = Job(
    JobId("digits-00000001"),
    recipe="mnist-2nn",
    dataset="digits",
    committee=(),
    rounds=3,
    epochs=2,
    batch=16,
    learning_rate=0.1,
    seed=7,
    sites_min=1,
    round_timeout_s=60.0,
    publish="",
    residency=(),
)


@dataclass(frozen=True, slots=True)
class Dataset:
    """Images (n, side * side) and labels (n,), for training and hold-out."""

    images: np.ndarray
    labels: np.ndarray
    holdout_images: np.ndarray
    holdout_labels: np.ndarray
    side: int


def load(folder: Path) -> Dataset:
    """A folder of IDX files, as a recipe gets it."""
    trained, held = read_idx_images(LocalData(str(folder)), is_for_recipe=True)
    arrays = [
        tensor.numpy() for table in (trained, held) for tensor in (table["image"].flatten(1), table["label"].byte())
    ]
    return Dataset(*arrays, trained["image"].shape[-1])


def bars(count: int, seed: int, side: int = 8) -> Dataset:
    """Images whose bright row is their label: anything that learns, learns this."""
    random = np.random.default_rng(seed)
    labels = random.integers(0, side, count).astype(np.uint8)
    images = random.integers(0, 80, (count, side, side)).astype(np.uint8)
    images[np.arange(count), labels] = 255
    flat = images.reshape(count, side * side)
    half = count // 2
    return Dataset(flat[:half], labels[:half], flat[half:], labels[half:], side)


@cache
def code_of(recipe: str) -> JobCode:
    return JobCode(recipes.bundle_of(recipe), Path(tempfile.mkdtemp()))


def build(recipe: str, side: int, seed: int) -> nn.Module:
    seed_everything("initial", seed)
    return code_of(recipe).model(recipes.table_for(f"{recipe}/{side}", recipe, None))


def train_locally(model: nn.Module, dataset: Dataset, job: Job, round_: int, site_seed: int, correction=()) -> int:
    """As the trainer calls the default loop; returns the number of steps."""
    seed = seed_everything("round", job.seed, round_, site_seed)
    pair = torch.from_numpy(dataset.images), torch.from_numpy(dataset.labels)
    return default_loop.train_locally(model, pair, job, seed, correction)


def evaluate(model: nn.Module, dataset: Dataset) -> dict[str, float]:
    pair: tuple[Tensor, Tensor] = (torch.from_numpy(dataset.holdout_images), torch.from_numpy(dataset.holdout_labels))
    with torch.no_grad():
        return dict(default_loop.evaluate(model.eval(), pair)[0])
