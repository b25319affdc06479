"""Lets PyTorch's ``DataLoader`` load in the trainer's own process, because the sandbox allows no others.

So code that asks for worker processes runs as it is.
"""

import inspect
from functools import wraps

from torch.utils.data import DataLoader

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
    original = DataLoader.__init__
    signature = inspect.signature(original)

    @wraps(original)
    def initialise(*args: object, **kwargs: object) -> None:
        given = signature.bind(*args, **kwargs)
        for name in WORKER_ARGUMENTS:
            given.arguments.pop(name, None)
        original(*given.args, **given.kwargs)

    DataLoader.__init__ = initialise  # type: ignore[method-assign]
