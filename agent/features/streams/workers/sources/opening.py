"""Opens a source of any kind, and opens it again after each fault."""

import asyncio
import contextlib
import os
import stat
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from agent.drivers.system.clock import monotonic_s
from agent.features.streams.logic.source_spec import Fault, SourceError, SourceSpec, source_kind
from agent.features.streams.workers.sources import faults
from agent.features.streams.workers.sources.camera import read_camera
from agent.features.streams.workers.sources.children import started_decoder
from agent.features.streams.workers.sources.credentials import address_of
from agent.features.streams.workers.sources.folder import read_folder
from agent.features.streams.workers.sources.intake import IntakeOf
from agent.features.streams.workers.sources.sensors import Sensors
from agent.features.streams.workers.sources.sharing import SharedCamera, share, stop
from agent.features.streams.workers.sources.source import Source
from agent.foundation.backoff import Backoff
from agent.foundation.errors import ConfigError

RETRY: Final = Backoff(first_s=0.5, max_s=15.0)
"""Each attempt may start two processes, which takes half a second of CPU."""


@contextlib.asynccontextmanager
async def open_source(spec: SourceSpec, intake_of: IntakeOf | None = None) -> AsyncIterator[Source]:
    """Read a source until the block ends. This neither waits for the source nor raises its faults.

    Without ``intake_of``, an MQTT source has a connection of its own, and gets only what is published meanwhile.
    """
    source = Source(spec)
    sensors = Sensors(source, intake_of)
    task = asyncio.create_task(_keep_reading(source, sensors))
    try:
        yield source
    finally:
        try:
            await stop(task)
        finally:
            await sensors.close()


async def _keep_reading(source: Source, sensors: Sensors | None = None) -> None:
    """A shared camera has no ``sensors``."""
    pause_s = RETRY.first_s
    while True:
        began_at, fault = monotonic_s(), None
        try:
            await _read(source, sensors)
        except SourceError as error:
            fault = error.fault
        except ConfigError as error:
            fault = Fault("unreadable", error.what, error.mend)
        except OSError as error:
            fault = faults.cannot_open("the source", error)
        except Exception as error:  # noqa: BLE001 - the other sources go on; its text may hold the address
            fault = faults.crashed("source's reader", f"has failed with {type(error).__name__}")
        source.set_fault(fault)
        if fault is None or not source.spec.is_live:
            source.end()
            return
        # Readings wait or are lost while a broker is not connected, and connecting to it is cheap.
        if fault.cause == "unreachable" or monotonic_s() - began_at > RETRY.max_s:
            pause_s = RETRY.first_s
        await asyncio.sleep(pause_s)
        pause_s = RETRY.next_s(pause_s)


async def _read(source: Source, sensors: Sensors | None) -> None:
    url = address_of(source.spec)
    kind, is_shared = source_kind(url), isinstance(source, SharedCamera)
    is_folder = kind == "path" and stat.S_ISDIR((await asyncio.to_thread(Path(url).stat)).st_mode)
    if is_shared and (is_folder or kind == "mqtt"):
        return
    if sensors and kind == "mqtt":
        await sensors.read(url)
        return
    if sensors:
        await sensors.close()  # url_file may have named a broker before
    if is_folder:  # each stream has its own list of finished files
        await read_folder(source, Path(url))
    elif source.spec.is_live and not is_shared:
        await share(source, _keep_reading)
        raise SourceError(Fault("unreadable", "the source is no camera any more", "it is opened again by itself"))
    elif kind == "path":
        await _read_file(source, Path(url))
    else:
        await read_camera(source, url)


async def _read_file(source: Source, path: Path) -> None:
    async with started_decoder(source) as decoder:
        while True:
            descriptor = await asyncio.to_thread(os.open, path, os.O_RDONLY | os.O_NONBLOCK)
            try:
                if fault := await decoder.play(descriptor, path.name):
                    raise SourceError(fault)
            finally:
                os.close(descriptor)
            if not source.spec.is_live:
                return
