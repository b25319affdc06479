"""Speed and memory of the sandboxed process that averages a round's updates.

Run: make bench-aggregation     (or: python benchmarks/bench_aggregation.py [--updates 16] [--elements 25000000])
Updates and their mean are files in the page cache.
"""

import asyncio
import os
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

import harness
import numpy as np
import psutil
from report import Row, publish, row

from agent.drivers.training.aggregation_process import WeightedUpdate
from agent.drivers.training.processes import Trainers
from agent.foundation.ids import JobId, SiteId
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.parameter_files import Parameters, write

RUNS = 5
THREADS = min(4, len(os.sched_getaffinity(0)))


def main() -> int:
    """Measure and publish."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--updates", type=int, default=16)
    parser.add_argument("--elements", type=int, default=25_000_000)
    asked = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="atoll-aggregation-") as folder:
        rows = asyncio.run(_measure(Path(folder), asked.updates, asked.elements))
    publish("aggregation", {"": rows})
    return 0


async def _measure(folder: Path, count: int, elements: int) -> list[Row]:
    job = Job(JobId("bench-00000001"), "mnist-2nn", "d", (SiteId(bytes(32)),), 1, 1, 8, 0.1, 1, 1, 60.0, "", ())
    updates = _updates(folder, count, elements)
    total_gb = count * elements * 4 / 1e9
    beside = _plain_add(elements)
    rows: list[Row] = []
    for is_float, what, goal in ((False, "exactly in integers", None), (True, "in float32", 10.0)):
        trainers = Trainers(jobs_dir=folder / "jobs", threads=THREADS)
        wanted = replace(job, is_float_mean=is_float)
        speeds, cpu, memory = [], [], []
        try:
            await trainers.aggregation.aggregate(wanted, 0, updates[:1], updates[0].update)  # starts the process
            process = psutil.Process(next(trainer.pid for trainer in trainers.processes()))
            idle_mib = _anonymous_mib(process)
            for number in range(RUNS):
                before, began = sum(process.cpu_times()[:2]), time.perf_counter()
                watching = asyncio.create_task(_peak_mib(process))
                await trainers.aggregation.aggregate(wanted, number + 1, updates, updates[0].update)
                took_s = time.perf_counter() - began
                watching.cancel()
                peak = await watching
                speeds.append(total_gb / took_s)
                cpu.append(total_gb / max(0.01, sum(process.cpu_times()[:2]) - before))
                memory.append((peak - idle_mib) / (elements * 4 / (1 << 20)))
        finally:
            await trainers.close()
        told = f"{count} updates of {elements / 1e6:g} million values, summed {what}, {THREADS} threads"
        rows += [
            row(
                f"{told}: speed",
                speeds,
                "GB/s",
                goal,
                is_least=True,
                others={"numpy, multiply and add, 1 thread": beside},
            ),
            row(f"{told}: for a second of CPU", cpu, "GB"),
            row(f"{told}: greatest memory beside the page cache, in models", memory, "x", 2.0, of=max),
        ]
    return rows


async def _peak_mib(process: psutil.Process) -> float:
    """The process's greatest memory until this task is cancelled."""
    peak = 0.0
    while True:
        peak = max(peak, _anonymous_mib(process))
        try:
            await asyncio.sleep(0.02)
        except asyncio.CancelledError:
            return peak


def _anonymous_mib(process: psutil.Process) -> float:
    """Memory without pages of files, which the kernel may take back at any time."""
    text = Path(f"/proc/{process.pid}/status").read_text()
    return int(text.split("RssAnon:")[1].split()[0]) / 1024


def _updates(folder: Path, count: int, elements: int) -> list[WeightedUpdate]:
    values = np.random.default_rng(0).standard_normal(elements, np.float32)
    found = []
    for number in range(count):
        path = folder / f"{number:02}"
        with path.open("wb") as file:
            write(Parameters("mnist-2nn/8", {"w": np.roll(values, 997 * number)}), file)
        found.append(WeightedUpdate(path, 600 + number))
    os.sync()  # a site's blobs are on disk before it averages them; writing is not measured
    return found


def _plain_add(elements: int) -> float:
    """Gigabytes a second of one thread that multiplies and adds blocks in the CPU cache."""
    values, total = np.ones(elements, np.float32), np.zeros(elements, np.float32)
    scaled = np.empty(1 << 15, np.float32)
    best = 0.0
    for _ in range(5):
        began = time.perf_counter()
        for start in range(0, elements, scaled.size):
            block = values[start : start + scaled.size]
            np.multiply(block, np.float32(0.5), out=scaled[: block.size])
            part = total[start : start + block.size]
            np.add(part, scaled[: block.size], out=part)
        best = max(best, elements * 4 / 1e9 / (time.perf_counter() - began))
    return best


if __name__ == "__main__":
    sys.exit(main())
