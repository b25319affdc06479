"""Tracks which model worker of a site holds or loads which model.

At a small site every worker holds every model in the end. Elsewhere ``model_placement`` chooses the workers. A new
model is first loaded by one worker only: if it crashes that worker, the others keep serving.

A model that crashed a worker is tried again only while another worker is up, by the worker that holds the
fewest models. So all other models stay available until the site gives up on this one.

A worker loads one model at a time. If it crashes, the cause is the first unanswered load it was sent. Pure:
loads are returned, not carried out.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from agent.foundation.frozen_struct import Struct

WORKERS_MAX = 8
"""Each is a process with ONNX Runtime: 80 MiB before the first model. More GPUs than this still get one each."""
CORES_EACH = 4
"""CPU runs in parallel per worker; more workers only pay beyond that."""


def worker_count(configured: int, *, accelerators: int, runs: int) -> int:
    """Return the number of workers of a site.

    Args:
        configured: set by the operator; 0 = automatic.
        accelerators: usable ones; each gets its own worker.
        runs: parallel model runs on the CPU.
    """
    return configured or accelerators or min(max(runs // CORES_EACH, 1), WORKERS_MAX)


class LoadInWorker(Struct):
    """Effect: send the model to the worker."""

    worker: int
    key: bytes


class WorkerLoss(Struct):
    """Consequences of a worker's end."""

    was_loading: bytes | None
    """The model that it was loading."""
    lost: frozenset[bytes]
    """Models that no other worker holds or is loading."""


@dataclass(slots=True)
class _Wanted:
    """The latest request to load a model."""

    number: int
    is_tried: bool = False
    """True if a worker has loaded it."""
    refused_by: set[int] = field(default_factory=set)
    is_refused: bool = False
    """True if the site was told that it cannot serve the model."""


@dataclass(slots=True)
class _Loading:
    """A load without an answer from the worker."""

    number: int
    """Number of the request; an answer to an earlier one is ignored."""
    turn: int = 0
    """Its place in the order in which loads were sent; 0 until it is sent."""


class _Worker:
    """A running worker."""

    def __init__(self) -> None:
        self.holds: set[bytes] = set()
        self.loading: dict[bytes, list[_Loading]] = {}
        """The open loads of each model that has any, oldest first. Thousands may be open at once."""
        self.open_loads = 0

    def has(self, key: bytes, wanted: _Wanted) -> bool:
        """Whether it holds or is loading the latest version of the model."""
        return (wanted.is_tried and key in self.holds) or any(
            loading.number == wanted.number for loading in self.loading.get(key, ())
        )

    def set_loads(self, key: bytes, loads: list[_Loading]) -> None:
        self.open_loads += len(loads) - len(self.loading.pop(key, ()))
        if loads:
            self.loading[key] = loads

    def forget_unsent(self, key: bytes) -> None:
        self.set_loads(key, [loading for loading in self.loading.get(key, ()) if loading.turn])


class Pool:
    """The workers of one site, and the models that each holds."""

    def __init__(self, count: int, *, is_placed: bool = False) -> None:
        """``count``: number of workers that the site runs. ``is_placed``: the caller adds and drops the copies."""
        self._count, self._is_placed = count, is_placed
        self._workers: dict[int, _Worker] = {}
        self._wanted: dict[bytes, _Wanted] = {}
        self._suspects: set[bytes] = set()
        """Models that crashed a worker at their last load."""
        self._postponed: set[bytes] = set()
        """Suspects that wait for a second worker."""
        self._number = 0
        self._turn = 0

    @property
    def up(self) -> tuple[int, ...]:
        """Indices of the running workers."""
        return tuple(sorted(self._workers))

    def holds(self, index: int) -> frozenset[bytes]:
        """Return the models that a worker holds."""
        worker = self._workers.get(index)
        return frozenset() if worker is None else frozenset(worker.holds)

    def loading(self, index: int) -> int:
        """Return how many models a worker still has to load."""
        worker = self._workers.get(index)
        return 0 if worker is None else worker.open_loads

    def is_tried(self, key: bytes) -> bool:
        """Whether a worker has loaded this wanted model."""
        return self._wanted[key].is_tried

    def is_served(self, key: bytes) -> bool:
        """Whether a worker has loaded this wanted model, and the load of its only copy has not failed since."""
        wanted = self._wanted[key]
        return wanted.is_tried and not wanted.is_refused

    def holders(self, key: bytes) -> list[int]:
        """Return the workers that hold a model."""
        return [index for index, worker in self._workers.items() if key in worker.holds]

    def loaders(self, key: bytes) -> list[int]:
        """Return the workers that are loading a model."""
        return [index for index, worker in self._workers.items() if key in worker.loading]

    def candidates(self, key: bytes, expected: Iterable[int]) -> list[int]:
        """Return the workers that may load a wanted model, now or as soon as those in ``expected`` are up."""
        wanted = self._wanted[key]
        must_wait = key in self._suspects and (
            len(self._workers) < min(2, self._count) or any(map(self.loaders, self._suspects))
        )
        return [] if wanted.is_refused or must_wait else sorted({*self._workers, *expected} - wanted.refused_by)

    def add_copy(self, index: int, key: bytes) -> list[LoadInWorker]:
        """Have a running worker load a wanted model."""
        return self._assigned((index,), key)

    def drop_copy(self, index: int, key: bytes) -> None:
        """Take a model from one worker, which holds it or has just answered its load."""
        self._answered(index, key)
        self._workers[index].holds.discard(key)

    def want(self, key: bytes) -> list[LoadInWorker]:
        """Load a model, or load it again; one worker tries first.

        A worker that holds it keeps the old session until the new one is ready.
        """
        self._number += 1
        self._wanted[key] = _Wanted(self._number)
        for worker in self._workers.values():
            worker.forget_unsent(key)
        if self._is_placed:
            return self._assigned(self.holders(key)[:1], key)
        if not self._workers:
            return []
        return self._first_load(key)

    def withdraw(self, key: bytes) -> None:
        """Drop a model from all workers."""
        self._wanted.pop(key, None)
        self._suspects.discard(key)
        self._postponed.discard(key)
        for worker in self._workers.values():
            worker.holds.discard(key)
            worker.forget_unsent(key)

    def came_up(self, index: int) -> list[LoadInWorker]:
        """Add a started worker; return the models it has to load, and postponed suspects."""
        self._workers[index] = _Worker()
        if self._is_placed:
            for wanted in self._wanted.values():
                wanted.refused_by.discard(index)
            return []
        tried = [key for key, wanted in self._wanted.items() if wanted.is_tried]
        loads = [load for key in tried for load in self._assigned((index,), key)]
        return loads + [load for key in sorted(self._postponed) for load in self._first_load(key)]

    def suspect(self, key: bytes) -> None:
        """Mark a model whose load crashed a worker."""
        if key in self._wanted:
            self._suspects.add(key)

    def sent(self, load: LoadInWorker) -> None:
        """Record that the model was sent to the worker."""
        worker = self._workers.get(load.worker)
        for loading in () if worker is None else worker.loading.get(load.key, ()):
            if not loading.turn:
                self._turn += 1
                loading.turn = self._turn
                return

    def loaded(self, index: int, key: bytes) -> tuple[bool, list[LoadInWorker]]:
        """Record a finished load; return whether it is the model's first, and the loads of the other workers."""
        wanted = self._answered(index, key)
        if wanted is None:
            return False, []
        self._workers[index].holds.add(key)
        self._suspects.discard(key)
        is_first, wanted.is_tried = not wanted.is_tried, True
        followers = self.holders(key) if self._is_placed else self.up
        others = [other for other in followers if other != index] if is_first else []
        return is_first, self._assigned(others, key)

    def refused(self, index: int, key: bytes) -> bool:
        """Record a refused load; True if the site cannot serve the model, not just this worker."""
        wanted = self._answered(index, key)
        if wanted is None:
            return False
        wanted.refused_by.add(index)
        wanted.is_refused = not wanted.is_tried or not self._is_held(key)
        return wanted.is_refused

    def went_down(self, index: int) -> WorkerLoss:
        """Remove a worker that has ended."""
        worker = self._workers.pop(index, None)
        if worker is None:
            return WorkerLoss(None, frozenset())
        turns = {loads[0].turn: key for key, loads in worker.loading.items() if loads[0].turn}
        was_loading = turns[min(turns)] if turns else None
        lost = (key for key, wanted in self._wanted.items() if worker.has(key, wanted) and not self._is_held(key))
        return WorkerLoss(was_loading, frozenset(lost))

    def _is_held(self, key: bytes) -> bool:
        """Whether any worker holds or is loading the model."""
        wanted = self._wanted[key]
        return any(worker.has(key, wanted) for worker in self._workers.values())

    def _first_load(self, key: bytes) -> list[LoadInWorker]:
        """Choose the worker that tries the model, or postpone a suspect."""
        workers = self._workers
        self._postponed.discard(key)
        if key not in self._suspects or self._count == 1:
            # The worker with the fewest loads, so that models load in parallel.
            return self._assigned((min(self.up, key=lambda index: workers[index].open_loads),), key)
        if len(workers) == 1:
            self._postponed.add(key)
            return []
        # One worker tries all suspects in turn; those that hold more models keep serving.
        trying = (index for index in self.up if self._suspects & workers[index].loading.keys())
        least = min(self.up, key=lambda index: len(workers[index].holds))
        return self._assigned((next(trying, least),), key)

    def _assigned(self, indices: Iterable[int], key: bytes) -> list[LoadInWorker]:
        loads = [LoadInWorker(index, key) for index in indices]
        for load in loads:
            worker = self._workers[load.worker]
            worker.set_loads(key, [*worker.loading.get(key, ()), _Loading(self._wanted[key].number)])
        return loads

    def _answered(self, index: int, key: bytes) -> _Wanted | None:
        """Remove the answered load; None if the model was dropped or requested again since."""
        worker, wanted = self._workers.get(index), self._wanted.get(key)
        if worker is None or key not in worker.loading:
            return None
        found, *later = worker.loading[key]
        worker.set_loads(key, later)
        return wanted if wanted is not None and found.number == wanted.number else None
