"""Runs the texts of requests that wait at the same time in one run of a graph from ``export.packed_texts``.

A short text spends much of its run reading the weights from memory, which a batch does once. No request waits for
others to arrive: a batch is what came while the runs before it were under way.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, TypeVar

import numpy as np

from agent.workers.runtime.tensors import Array

STARTS: Final = "starts"
"""The input with the place of each text's first token."""
BATCH_TOKENS: Final = 256
"""A batch is full with this many tokens. Larger ones are no faster for each token, and keep other requests waiting."""
RUNS_MAX: Final = 2
"""Runs at once. The second one uses the cores while the first is in a step that has only one thread."""

Feeds = dict[str, Array]
"""The inputs of a graph for one text, each with one row."""
Outputs = list[Array]
_Item = TypeVar("_Item")


def token_count(*texts: Feeds) -> int:
    """Return how many tokens the texts have together."""
    return sum(text["input_ids"].size for text in texts)


def in_batches(items: Iterable[_Item], tokens: Callable[[_Item], int]) -> Iterator[list[_Item]]:
    """Yield the items in order, each time as soon as they fill a batch."""
    batch, total = [], 0
    for item in items:
        batch.append(item)
        if (total := total + tokens(item)) >= BATCH_TOKENS:
            yield batch
            batch, total = [], 0
    if batch:
        yield batch


def run_packed(run: Callable[[Feeds], Outputs], texts: Sequence[Feeds], *, is_classifier: bool) -> list[Outputs]:
    """Run the graph once, and return for each text the outputs that it would get alone."""
    if not all(map(token_count, texts)):  # a text without tokens would get the first token of the next one
        return [*map(run, texts)]
    starts = np.cumsum([0, *map(token_count, texts[:-1])])
    found = run({name: np.hstack([text[name] for text in texts]) for name in texts[0]} | {STARTS: starts})
    parts = (output[:, None] if is_classifier else np.split(output, starts[1:], 1) for output in found)
    return [*map(list, zip(*parts, strict=True))]


@dataclass(slots=True)
class _Waiting:
    texts: Sequence[Feeds]
    woken: threading.Event = field(default_factory=threading.Event)
    batch: "list[_Waiting]" = field(default_factory=list)
    """What its thread is to run; empty if another thread runs its texts."""
    found: list[Outputs] | None = None


class TextBatches:
    """A queue of threads, first come first served. The first one of each batch runs it for all."""

    def __init__(self, run: Callable[[Sequence[Feeds]], list[Outputs]]) -> None:
        self._run, self._lock, self._running = run, threading.Lock(), 0
        self._waiting: deque[_Waiting] = deque()
        """At most one for each thread."""

    def run(self, texts: Sequence[Feeds]) -> list[Outputs]:
        """Return the outputs of each text; raise what a run of only these texts raises."""
        own = _Waiting(texts)
        with self._lock:
            self._waiting.append(own)
            self._start_next()
        own.woken.wait()
        if own.batch:
            batch, own.batch = own.batch, []
            self._run_for_all(batch)
        return self._run(texts) if own.found is None else own.found

    def _start_next(self) -> None:
        if self._waiting and self._running < RUNS_MAX:
            self._running += 1
            batch = next(in_batches(self._waiting, lambda waiting: token_count(*waiting.texts)))
            batch[0].batch = [self._waiting.popleft() for _ in batch]
            batch[0].woken.set()

    def _run_for_all(self, batch: list[_Waiting]) -> None:
        try:
            found = iter(self._run([text for waiting in batch for text in waiting.texts]))
            for waiting in batch:
                waiting.found = [*islice(found, len(waiting.texts))]
        except Exception:  # each thread tries alone, so that only the request at fault fails
            if len(batch) == 1:
                raise
        finally:
            for waiting in batch:
                waiting.woken.set()
            with self._lock:
                self._running -= 1
                self._start_next()
