"""Loads samples in threads, because one core cannot keep a GPU busy. Pillow, numpy and PyTorch release the GIL."""

import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from typing import TypeVar

import torch

Key = TypeVar("Key")
Loaded = TypeVar("Loaded")

THREADS_MAX = 16
"""Each holds a decoded photo or a batch, and the Python between the libraries' calls runs in only one at a time."""


def spare_threads() -> int:
    """Return how many of the trainer's threads may load; none without a GPU, where the model needs them all."""
    if threading.current_thread() is not threading.main_thread() or not torch.cuda.is_available():
        return 0
    return min(THREADS_MAX, torch.get_num_threads() - 1)


def loaded_ahead(load: Callable[[Key], Loaded], keys: Iterable[Key], threads: int = THREADS_MAX) -> Iterator[Loaded]:
    """As ``map``, while each of up to ``threads`` spare threads loads one of the next results."""
    if not (threads := min(threads, spare_threads())):
        yield from map(load, keys)
        return
    waiting = iter(keys)
    torch.set_num_threads(torch.get_num_threads() - threads)  # the site ends code that computes with more in all
    try:
        with ThreadPoolExecutor(threads, "loading", torch.set_num_threads, (1,)) as pool:
            loading = deque(pool.submit(load, key) for key in islice(waiting, threads))
            while loading:
                loaded = loading.popleft().result()
                loading.extend(pool.submit(load, key) for key in islice(waiting, 1))
                yield loaded
    finally:
        torch.set_num_threads(torch.get_num_threads() + threads)
