"""Lets PyTorch's ``DataLoader`` load in the trainer's own process, because the sandbox allows no others.

So code that asks for worker processes runs as it is. Beside a GPU, threads take the workers' place.
"""

import inspect
from collections.abc import Iterator
from functools import wraps
from itertools import islice
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from agent.workers.data.loading_threads import loaded_ahead, spare_threads

WORKER_ARGUMENTS = (
    "num_workers",
    "prefetch_factor",
    "persistent_workers",
    "multiprocessing_context",
    "timeout",
    "worker_init_fn",
)
"""Arguments of ``DataLoader`` that need worker processes."""


def load_without_workers() -> None:
    """Leave these arguments out from now on."""
    original, in_one_thread = DataLoader.__init__, DataLoader.__iter__
    signature = inspect.signature(original)

    @wraps(original)
    def initialise(*args: object, **kwargs: object) -> None:
        given = signature.bind(*args, **kwargs)
        given.arguments["self"].loading_threads = given.arguments.get("num_workers", 0)
        for name in WORKER_ARGUMENTS:
            given.arguments.pop(name, None)
        original(*given.args, **given.kwargs)

    def iterate(loader: Any) -> Any:
        has_row_numbers = loader.batch_sampler is not None and not isinstance(loader.dataset, IterableDataset)
        if has_row_numbers and getattr(loader, "loading_threads", 0) > 0 and spare_threads():
            return _batches(loader)
        return in_one_thread(loader)

    DataLoader.__init__ = initialise  # type: ignore[method-assign]
    DataLoader.__iter__ = iterate  # type: ignore[method-assign]


def _batches(loader: Any) -> Iterator[Any]:
    def load(rows: list[int]) -> Any:
        together = getattr(loader.dataset, "__getitems__", None)
        return loader.collate_fn(together(rows) if together else [loader.dataset[row] for row in rows])

    batches, seed = iter(loader.batch_sampler), torch.initial_seed()
    yield from map(load, islice(batches, 1))  # alone, because many data sets open their files at the first call
    # Code that seeds the generator to transform a picture and its mask alike must be the only one that draws from it.
    yield from loaded_ahead(load, batches, loader.loading_threads if torch.initial_seed() == seed else 0)
