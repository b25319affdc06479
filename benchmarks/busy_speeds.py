"""Measures the user CPU time of a round's work around the steps, for ``agent.simulation.busy.machine_speeds``."""

import asyncio
import contextlib
import resource
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import torch

from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.processes.files_passed_to_workers import created, opened
from agent.drivers.training.early_attempts import copy_update
from agent.logic.training.aggregation_messages import ApplyRanges, BeginMean, FinishMean, IncludeRange, IncludeUpdate
from agent.logic.training.privacy_filter_messages import ReleaseUpdate
from agent.logic.training.trainer_messages import TrainRequest
from agent.workers.aggregation.aggregation import AggregationWorker
from agent.workers.aggregation.parameter_files import read
from agent.workers.privacy_filter.filter_process import answer
from agent.workers.training.early_changes import EarlyChanges
from agent.workers.training.kept_model import KeptModel
from agent.workers.training.round_update import RoundUpdate
from agent.workers.training.state_dicts import shared_state, write_state
from tests.unit.workers.quantized_rounds import SMALL

LAYERS, WIDTH = 12, 2048
"""50 million parameters, far more than a processor's caches hold."""
UPDATES = 5
LABEL = "speeds/1"
JOB = replace(SMALL, overlap=0.2)


def _user_s() -> float:
    """The kernel's time is left out: it goes into writing files, and in a virtual machine varies sixfold."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_utime


class Rounds:
    """One site that does all the work of each round in one thread, with its files in ``folder``."""

    def __init__(self, folder: Path) -> None:
        torch.set_num_threads(1)
        self._folder, self._store = folder, BlobStore(folder / "blobs", reserve_bytes=0)
        self._model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))
        self._base, self._state, self._left = folder / "first", list[Path](), list[Path]()
        with self._base.open("wb") as file:
            write_state(shared_state(self._model, ()), LABEL, file)
        self.cpu_s: defaultdict[str, list[float]] = defaultdict(list)
        """For each piece of work and each round, the seconds for a billion parameters."""

    @contextlib.contextmanager
    def _measuring(self, work: str) -> Iterator[None]:
        began = _user_s()
        yield
        self.cpu_s[work].append((_user_s() - began) * 1e9 / (LAYERS * WIDTH**2))

    def _keep(self, path: Path) -> Path:
        return self._store.path(asyncio.run(self._store.move_file(path)))

    def run(self, round_: int) -> None:
        """Go through one round."""
        update = self._release(round_, self._train(round_))
        mean, parameters, state = (self._folder / name for name in ("mean", "parameters", "state"))
        for updates in (UPDATES, 1):
            with self._measuring(f"mean of {updates}"), created(mean) as out:
                self._compute(round_, [(IncludeUpdate(1), update)] * updates, FinishMean(), [out])
            result = self._keep(mean)
        with contextlib.ExitStack() as files, self._measuring("apply"):
            given = [*map(created, (parameters, state)), *map(opened, self._state)]
            self._compute(round_, [(IncludeRange(), result)], ApplyRanges(), list(map(files.enter_context, given)))
        with self._measuring("store parameters and state"):
            self._base, self._state = self._keep(parameters), [self._keep(state)]

    def _train(self, round_: int) -> Path:
        written, kept = self._folder / "written", KeptModel(self._model, LABEL, ())
        with self._measuring("begin early"):
            changes = EarlyChanges(self._model, ())
        with torch.no_grad():
            for tensor in self._model.parameters():
                tensor.mul_(0.99)
        with opened(self._base) as descriptor, self._measuring("load"):
            base = read(descriptor)
            with changes.set_aside(lambda: kept.load(base, None)):
                pass
        with self._measuring("write"):
            RoundUpdate(JOB, TrainRequest(round_, 1, "", ""), base, (), self._folder, []).write(self._model, 1, written)
        return written

    def _release(self, round_: int, written: Path) -> Path:
        copy, update, left = (self._folder / name for name in ("copy", "update", f"left-{round_}"))
        with self._measuring("copy"):
            copy_update(written, copy, self._base)
        with contextlib.ExitStack() as files, self._measuring("gate"):
            given = [opened(copy), opened(self._base), created(update), created(left), *map(opened, self._left)]
            answer(ReleaseUpdate(JOB, round_), list(map(files.enter_context, given)), threads=1)
        copy.unlink()
        self._left = [left]
        with self._measuring("store update"):
            return self._keep(update)

    def _compute(self, round_: int, inputs: list[tuple[object, Path]], finish: object, results: list[int]) -> None:
        worker = AggregationWorker()
        for message, path in [(BeginMean(JOB, round=round_), self._base), *inputs]:
            with opened(path) as descriptor:
                worker.answer(message, [descriptor])
        worker.answer(finish, results)
