"""Runs a job with trees in this process, with the real trainers and the real aggregation worker."""

import csv
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np

from agent.drivers.training.job_files import parse_job_file
from agent.foundation.ids import JobId
from agent.logic.training.aggregation_messages import BeginMean, FinishMean, IncludeUpdate
from agent.logic.training.trainer_messages import (
    ExportRequest,
    InitialiseRequest,
    LoadRequest,
    LocalData,
    PrepareRequest,
    TrainRequest,
)
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.aggregation import AggregationWorker
from agent.workers.training.trainer import Trainer


def job_of(target: str, features: Sequence[str], trees: Mapping[str, Any] = {}, **keys: Any) -> Job:
    table = {"target": target, "features": [*features], **trees}
    raw = {"name": "trees", "dataset": "table", "recipe": "trees", "trees": table, **keys}
    return parse_job_file(raw).job(identifier=JobId("trees-00000001"), committee=())


def write_table(path: Path, columns: Mapping[str, Any], rows: Any = slice(None)) -> Path:
    cells = [np.asarray(column)[rows].astype(str) for column in columns.values()]
    with path.open("w", newline="") as file:
        lines = (["" if cell == "nan" else cell for cell in row] for row in zip(*cells, strict=True))
        csv.writer(file).writerows([[*columns], *lines])
    return path


def ask(worker: Trainer | AggregationWorker, message: object, *files: Path) -> Any:
    with ExitStack() as stack:
        descriptors = [os.open(file, os.O_RDWR | os.O_CREAT) for file in files]
        for descriptor in descriptors:
            stack.callback(os.close, descriptor)
        return worker.answer(message, descriptors)


def aggregate(job: Job, base: Path, updates: Sequence[tuple[Path, int]], out: Path) -> Path:
    worker = AggregationWorker()
    ask(worker, BeginMean(job), base)
    for path, samples in updates:
        ask(worker, IncludeUpdate(samples), path)
    out.unlink(missing_ok=True)
    assert not ask(worker, FinishMean(), out).spoiled
    return out


class Sites:
    """A trainer for each file."""

    def __init__(
        self, job: Job, files: Sequence[Path], folder: Path, holdout: float = 0.0, alarms: Sequence[bytes] = ()
    ) -> None:
        folder.mkdir(exist_ok=True)
        self.job, self.folder = job, folder
        self.trainers = [Trainer(folder) for _ in files]
        self.samples = [
            ask(trainer, PrepareRequest(job, LocalData(str(file), holdout=holdout), alarms=taught)).samples
            for trainer, file, taught in zip(self.trainers, files, alarms or [b""] * len(files), strict=True)
        ]
        for trainer in self.trainers:
            ask(trainer, LoadRequest())

    def first(self, *start: Path) -> Path:
        ask(self.trainers[0], InitialiseRequest("first"), *start)
        return self.folder / "first"

    def updates(self, base: Path) -> Iterator[tuple[Path, int]]:
        for at, (trainer, samples) in enumerate(zip(self.trainers, self.samples, strict=True)):
            ask(trainer, TrainRequest(1, 0, f"update-{at}"), base)
            yield self.folder / f"update-{at}", samples

    def train(self, *start: Path, combine: Callable[..., Path] = aggregate) -> Path:
        now = self.first(*start)
        for number in range(self.job.rounds):
            now = combine(self.job, now, [*self.updates(now)], self.folder / f"mean-{number % 2}")
        return now

    def export(self, parameters: Path) -> Path:
        """At a site without data."""
        trainer = Trainer(self.folder)
        ask(trainer, PrepareRequest(self.job))
        ask(trainer, LoadRequest())
        ask(trainer, ExportRequest("model.onnx"), parameters)
        return self.folder / "model.onnx"


def outputs_of(model: Path, inputs: Any) -> np.ndarray:
    import onnxruntime  # noqa: PLC0415 - after ``agent.workers`` has switched off its telemetry

    session = onnxruntime.InferenceSession(model, providers=["CPUExecutionProvider"])
    real = np.float32 if session.get_inputs()[0].type == "tensor(float)" else np.float64
    return session.run(None, {"features": np.asarray(inputs, real)})[0]
