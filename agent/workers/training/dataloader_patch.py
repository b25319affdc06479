"""Lets PyTorch's ``DataLoader`` load in the trainer's own process, because the sandbox allows no others.

So code that asks for worker processes runs as it is. Beside a GPU, threads take the workers' place if the data set
says ``thread_safe = True``. Others may share an open file or a buffer between rows, and threads would mix those up.
"""

import inspect
import warnings
from functools import partial, wraps
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, Subset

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
            if _is_thread_safe(loader.dataset):
                return loaded_ahead(partial(_batch, loader), loader.batch_sampler, loader.loading_threads)
            warnings.warn(
                "one thread loads the data; set thread_safe = True on a Dataset that allows more", stacklevel=2
            )
        return in_one_thread(loader)

    DataLoader.__init__ = initialise  # type: ignore[method-assign]
    DataLoader.__iter__ = iterate  # type: ignore[method-assign]


def _is_thread_safe(dataset: object) -> bool:
    if type(dataset) is Subset:  # as random_split makes
        return _is_thread_safe(dataset.dataset)
    return getattr(dataset, "thread_safe", False) is True


def _batch(loader: Any, rows: list[int]) -> Any:
    together = getattr(loader.dataset, "__getitems__", None)
    return loader.collate_fn(together(rows) if together else [loader.dataset[row] for row in rows])
