"""The sites at which ``make gpu`` measures."""

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from gpu_record import Result, Trial

from agent.cli.doctor.gpu.steps import device_finding
from agent.cli.doctor.gpu.temporary_site import Sections, TemporarySite


@contextmanager
def running_sites(trial: Trial, sections: Sections, count: int = 1) -> Iterator[list[TemporarySite]]:
    """Start a cluster whose sites have default settings apart from ``sections``."""
    sites = [TemporarySite(f"site-{number}", trial.record.folder) for number in range(1, count + 1)]
    with ExitStack() as stack:
        for site in sites:
            stack.callback(site.stop)
            site.begin(sections, None, founder=None if site is sites[0] else sites[0])
        yield sites


def push(trial: Trial, site: TemporarySite, name: str, path: Path, *options: str) -> None:
    """Serve a model with a default push.

    Raises:
        RuntimeError: it does not use the GPU, so that its figures would mislead.
    """
    began = time.monotonic()
    site.push(name, path, *options)
    device = device_finding(site.model(name))
    if not device.ok and not trial.is_tiny:
        raise RuntimeError(f"the model runs on the {device.evidence}")
    trial.record.add(f"{name}: push", Result.MEASURED, device.evidence, {"s": round(time.monotonic() - began, 1)})
