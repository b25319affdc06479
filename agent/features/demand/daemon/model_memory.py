"""Measures the memory of models with processes of their own: a few lines of code may take gigabytes."""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import psutil

from agent.daemon.core.state_machine_driver import Driver
from agent.daemon.models.workers import Workers
from agent.logic.site.site_events_and_effects import MemoryMeasured

EVERY_S: Final = 5.0


async def keep_measuring(driver: Driver, workers: Workers) -> None:
    """Tell the site, until cancelled. Nothing is read while no model follows demand."""
    while True:
        await asyncio.sleep(EVERY_S)
        if driver.site.placement.loadable and (processes := workers.list_processes()):
            driver.feed(MemoryMeasured(await asyncio.to_thread(measure, processes)))


def measure(processes: Mapping[bytes, Sequence[int]]) -> dict[bytes, int]:
    """Return the private memory of each model's processes and their children. Blocks."""
    found = {}
    for key, pids in processes.items():
        with suppress(psutil.Error):  # one has ended, so the sum would be too small
            parents = [psutil.Process(pid) for pid in pids]
            children = [child for parent in parents for child in parent.children(recursive=True)]
            readings = [process.memory_info() for process in (*parents, *children)]
            found[key] = sum(reading.rss - reading.shared for reading in readings)
    return found
