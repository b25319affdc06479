"""What updates of 8 and 4 bits save and cost, with real trainers, gates and aggregation on one machine.

`atoll job try`'s runner with the recipe `mnist-2nn`: MNIST at 8 equal sites, 6 rounds of one epoch, accuracy on the
10,000 test images. One run each, all from the same seed. Bytes are those of the files that the sites would offer.
"""

import asyncio
import tempfile
from dataclasses import replace
from pathlib import Path

from report import Row, row
from training_mnist import MNIST, SITES

from agent.cli.jobs.dry_run_simulation import JobDryRun
from agent.foundation.ids import JobId
from agent.logic.training.trainer_messages import LocalData
from agent.wire.catalog_documents import Job

TITLE = "Small updates, with real trainers on one machine"
JOB = Job(JobId("small"), "mnist-2nn", "digits", (), 6, 1, 32, 0.1, 1, 1, 600.0, "", ())


def rows(*, quick: bool) -> list[Row]:
    """Measure."""
    job = replace(JOB, rounds=2) if quick else JOB
    exact, whole = asyncio.run(_tried(job))
    found = []
    for bits, share_max, points_max in ((8, 0.26, 0.3), (4, None, None)):
        accuracy, size = asyncio.run(_tried(replace(job, update_bits=bits)))
        found += [
            row(f"int{bits}: bytes of an update", size / whole, "of float32", share_max),
            row(f"int{bits}: accuracy", accuracy, "%", others={"float32": exact}),
            row(f"int{bits}: lost", exact - accuracy, "points", points_max),
        ]
    return found


async def _tried(job: Job) -> tuple[float, int]:
    """The last accuracy in per cent, and the bytes of an update."""
    with tempfile.TemporaryDirectory() as name:
        trial = JobDryRun(job, None, None, Path(name), LocalData(str(MNIST)), SITES, Path(name))
        try:
            last = [tried async for tried in trial.rounds()][-1]
        finally:
            await trial.close()
    return 100 * dict(last.metrics)["accuracy"], trial.update_bytes
