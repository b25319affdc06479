"""Keeps a camera connected, and notices when it falls silent."""

import asyncio
from pathlib import Path
from typing import Final
from urllib.parse import quote, urlsplit

from agent.drivers.processes.blocking_channel import pair
from agent.drivers.system.clock import monotonic_s
from agent.features.streams.logic.source_spec import Fault, SourceError, SourceSpec
from agent.features.streams.workers.sources import faults
from agent.features.streams.workers.sources.children import HANG_S, Child, Decoder, started, started_decoder
from agent.features.streams.workers.sources.credentials import address_of, password_of
from agent.features.streams.workers.sources.messages import Connect, DecodeCamera, Report
from agent.features.streams.workers.sources.source import Source

SILENT_S: Final = 3.5
"""Longer than the pauses of a camera with one frame a second, and short enough to be in the status within 5 s."""
UNDECODED_S: Final = 30.0
"""Cameras that save bandwidth send a key frame as rarely as every 20 s."""
RETRY_S: Final = 1.0
LOGIN_RETRY_S_MAX: Final = 300
"""Cameras lock an account after a few wrong passwords, so the same one is tried less and less often."""


async def read_camera(source: Source, url: str) -> None:
    """Deliver frames until a process has to be replaced; then raise ``SourceError``."""
    for what, path in (("ca_file", source.spec.ca_file), ("the device", "" if "://" in url else url)):
        try:
            if path:
                await asyncio.to_thread(Path(path).stat)
        except OSError as error:
            raise SourceError(faults.cannot_open(what, error)) from None
    async with started_decoder(source) as decoder, started("connector") as connector:
        sending, receiving = pair()
        with sending, receiving:
            connector.send(request := _request(source.spec), sending.fileno())
            decoder.child.send(DecodeCamera(), receiving.fileno())
        camera = _Camera(source)
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(camera.take_reports(decoder))
                tasks.create_task(camera.reconnect(connector, request))
                tasks.create_task(camera.detect_hang())
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None


class _Camera:
    def __init__(self, source: Source) -> None:
        self._source = source
        self._active_at = self._decoded_at = monotonic_s()

    async def take_reports(self, decoder: Decoder) -> None:
        source = self._source
        while True:
            report = await decoder.child.receive(Report)
            self._active_at = now = monotonic_s()
            if report.width or report.received > report.damaged + report.skipped + report.early:
                self._decoded_at = now
            if now - self._decoded_at > UNDECODED_S:
                source.set_fault(faults.TOO_SLOW if report.skipped else faults.UNDECODABLE)
            elif report.received or not source.fault:  # the first report only says that the decoder has started
                source.set_fault(faults.SILENT, SILENT_S)
            await decoder.take(report)

    async def reconnect(self, connector: Child, request: Connect) -> None:
        pauses = 1
        while True:
            fault = await connector.receive(Fault)
            if "://" not in request.url or fault in (faults.CERTIFICATE, faults.NO_HOST):
                # The sandbox allows inodes. A device that is plugged in again has a new one, and so has a replaced
                # ca_file, hosts or resolv.conf.
                raise SourceError(fault)
            self._source.set_fault(fault)
            pauses = min(4 * pauses, LOGIN_RETRY_S_MAX) if fault.cause == "login" else 1
            for _ in range(pauses):
                self._active_at = self._decoded_at = monotonic_s()
                await asyncio.sleep(RETRY_S)
                self._source.set_fault(fault)  # the decoder's last report may have replaced it
                if request != (request := _request(self._source.spec)):
                    break
            connector.send(request)

    async def detect_hang(self) -> None:
        while (left_s := self._active_at + HANG_S - monotonic_s()) > 0:  # noqa: ASYNC110 - the deadline moves
            await asyncio.sleep(left_s)
        raise SourceError(faults.SILENT)


def _request(spec: SourceSpec) -> Connect:
    url = address_of(spec)
    if "://" in url:
        parts = urlsplit(url)
        if spec.user or spec.password_file:
            user = quote(spec.user, safe="") or parts.username or ""
            password = quote(password_of(spec), safe="") or parts.password or ""
            parts = parts._replace(netloc=f"{user}:{password}@{parts.netloc.rpartition('@')[2]}")
        url = parts.geturl()
    return Connect(url, spec.ca_file)
