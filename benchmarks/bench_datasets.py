"""Folders of images that are larger than memory: one round with augmentation, in a trainer that may use 1 GiB.

Run: make bench-datasets        (three minutes)

The trainer is a site's: the same process, sandbox and limits. It lists the folder and checks each file, trains for one
epoch with the default loop on ``table.dataset``, and evaluates a tenth of the images. The network is tiny, so that
reading takes most of the time. Memory is the process's peak resident size, PyTorch's libraries included, and time is
its CPU time.

The small images are JPEG files of 128 x 128 pixels; decoded, 50,000 take 2.3 GiB. The photos have 12 megapixels and lie
on their side, as a phone stores them; decoded, 140 take 4.8 GiB. The files are in the page cache.
"""

import asyncio
import io
import re
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

import harness
import numpy as np
import psutil
from PIL import Image
from report import Row, publish, row

from agent.drivers.training.code_resource_monitor import LIMITS
from agent.drivers.training.processes import Trainers
from agent.drivers.training.trainer_client import JobFiles
from agent.foundation.ids import JobId
from agent.logic.bundles.code_bundle import SourceFile
from agent.logic.federation.job_spec import parse_job_spec
from agent.logic.federation.state.job_register_transitions import blob_digest
from agent.logic.training.trainer_messages import LocalData

MEMORY_MIB = 1024
COUNTS = (12_500, 25_000, 50_000)
PHOTOS = 140
VARIANTS = 4
"""Different files of each class; the others are copies."""
GROWTH_MAX = 1.2
JOB = {"name": "images", "code": "main.py", "dataset": "images", "classes": {"label": ["left", "top"]}}
CODE = b"""
import random
from torch import nn

def model():
    return nn.Sequential(nn.Conv2d(3, 8, 4, 4), nn.ReLU(), nn.Flatten(), nn.Linear(8 * 8 * 8, 2))

def small(image):
    return image.resize((32, 32), reducing_gap=2)

def augmented(image):
    left, top = (random.randrange(side // 8) for side in image.size)
    return small(image.crop((left, top, left + image.width * 7 // 8, top + image.height * 7 // 8)))

def load(table):
    return table.dataset(augmented if table.is_training else small)
"""


def _write(folder: Path, count: int, size: tuple[int, int]) -> None:
    """The stored images are bright on the left, so only the EXIF tag tells the classes apart."""
    random = np.random.default_rng(0)
    for label, orientation in (("left", 1), ("top", 6)):
        (folder / label).mkdir(parents=True)
        exif, files = Image.Exif(), []
        exif[0x0112] = orientation
        for _ in range(VARIANTS):
            coarse = random.integers(0, 100, (size[1] // 4, size[0] // 4, 3), np.uint8)
            coarse[:, : size[0] // 8] += 150
            Image.fromarray(coarse).resize(size).save(out := io.BytesIO(), "JPEG", quality=85, exif=exif)
            files.append(out.getvalue())
        for at in range(count // 2):
            (folder / label / f"{at}.jpg").write_bytes(files[at % VARIANTS])


async def _measure(count: int, size: tuple[int, int], batch: int) -> tuple[float, float, float]:
    """Return peak memory in MiB, CPU seconds, and the accuracy after the round."""
    with tempfile.TemporaryDirectory(prefix="atoll-bench-") as scratch:
        folder = Path(scratch)
        _write(folder / "images", count, size)
        spec = parse_job_spec({**JOB, "batch": batch})
        bundle = spec.bundle("main.py", (SourceFile("main.py", CODE),)).packed()
        job = spec.with_code(blob_digest(bundle)).job(identifier=JobId("images"), committee=())
        (folder / "code").write_bytes(bundle)
        code, data = JobFiles(folder / "code"), LocalData(str(folder / "images"))
        limits = replace(LIMITS, memory_bytes=MEMORY_MIB << 20)
        trainers = Trainers(jobs_dir=folder / "jobs", code_limits=limits)
        try:
            first = await trainers.initialise(job, data, code)
            trained = await trainers.train(job, data, 1, first, 0, code=code)
            found = await trainers.evaluate(job, data, trained.update, code)
            (pid,) = (process.pid for process in trainers.processes() if process.job)
            return (_peak_mib(pid), sum(psutil.Process(pid).cpu_times()[:2]), dict(found.metrics)["accuracy"])
        finally:
            await trainers.close()


def _peak_mib(pid: int) -> float:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) / 1024


def _rows(what: str, memory_mib: float, cpu_s: float, accuracy: float) -> list[Row]:
    if accuracy < 0.9:
        raise RuntimeError(f"the model has not learned the {what}: accuracy {accuracy}")
    return [row(f"{what}: memory", memory_mib, "MiB", MEMORY_MIB), row(f"{what}: CPU time", cpu_s, "s")]


def main() -> int:
    """Measure and publish."""
    harness.argument_parser(__doc__).parse_args()
    found = {count: asyncio.run(_measure(count, (128, 128), 32)) for count in COUNTS}
    rows = [line for count in COUNTS for line in _rows(f"{count:,} images", *found[count])]
    few, many = COUNTS[0], COUNTS[-1]
    growth = (found[many][1] / many) / (found[few][1] / few)
    rows.append(row(f"time for an image, among {many:,} relative to {few:,}", growth, "x", GROWTH_MAX))
    rows += _rows(f"{PHOTOS} photos", *asyncio.run(_measure(PHOTOS, (4032, 3024), 4)))
    publish("datasets", {"": rows})
    return 0


if __name__ == "__main__":
    sys.exit(main())
