"""Starts a source's connector and decoder, and talks to them. Neither is trusted."""

import asyncio
import contextlib
import fcntl
import functools
import importlib.util
import os
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from agent.drivers.processes.blocking_channel import pair
from agent.drivers.processes.process_channel import Channel
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.linux_calls import F_ADD_SEALS, F_SEAL_GROW, F_SEAL_SEAL, F_SEAL_SHRINK, memfd_create
from agent.drivers.system.python_command import code_path, module_command
from agent.drivers.system.shielding import shield
from agent.features.streams.logic.image_size import PIXELS_MAX
from agent.features.streams.logic.source_spec import Fault, SourceError
from agent.features.streams.workers.sources import faults
from agent.features.streams.workers.sources.messages import MESSAGES, DecodeFile, Ended, FrameDemand, Proceed, Report
from agent.features.streams.workers.sources.source import Frame, Source
from agent.foundation.errors import Busy, RemoteFault

HANG_S: Final = 60.0
"""A process that shows no progress for this long is killed. It includes the start on a busy, small machine."""
PICTURES: Final = frozenset({".jpg", ".jpeg", ".png", ".bmp", ".webp", ".tif", ".tiff", ".ppm", ".pgm"})
_ENVIRONMENT: Final = {
    "OPENBLAS_NUM_THREADS": "1",
    # The C library would return each frame's memory to the kernel, and take a page fault for every page of the next.
    "MALLOC_MMAP_THRESHOLD_": str(32 << 20),
    "MALLOC_TRIM_THRESHOLD_": str(64 << 20),
}


class Child:
    """The channel to a connector or decoder. Its methods raise ``SourceError`` if the process fails."""

    def __init__(self, name: str, channel: Channel) -> None:
        self._name, self._channel = name, channel

    def send(self, message: object, *descriptors: int) -> None:
        """Send a message."""
        try:
            self._channel.post(MESSAGES.pack(message), descriptors)
        except (RemoteFault, Busy):
            raise SourceError(faults.crashed(self._name, "has crashed")) from None

    async def receive(self, *expected: type) -> Any:
        """Wait for a message of one of these types."""
        with contextlib.suppress(RemoteFault):
            if frame := await self._channel.receive():
                for descriptor in frame[1]:
                    os.close(descriptor)
                if isinstance(message := MESSAGES.unpack(frame[0]), expected):
                    return message
        raise SourceError(faults.crashed(self._name, "has crashed"))


@contextlib.asynccontextmanager
async def started(name: str) -> AsyncIterator[Child]:
    """Run a module of this package until the block ends."""
    if not all(map(importlib.util.find_spec, ("av", "PIL"))):
        raise SourceError(faults.not_installed())
    ours, theirs = pair()
    with theirs, contextlib.closing(Channel(ours)) as channel:
        process = subprocess.Popen(  # noqa: ASYNC220 - asyncio's blocks as long, and may be cancelled halfway
            module_command(f"{__package__}.{name}", "--channel-fd", str(theirs.fileno())),
            pass_fds=[theirs.fileno()],
            env={**_ENVIRONMENT, **code_path()},
            cwd="/",
            process_group=0,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL if name == "connector" else None,  # a traceback may hold the password
        )
        theirs.close()
        try:
            yield Child(name, channel)
        finally:
            process.kill()
            await shield(asyncio.get_running_loop().run_in_executor(None, process.wait))


class Decoder:
    """Passes a decoder's frames on to a source."""

    def __init__(self, source: Source, child: Child, memory: int) -> None:
        self.child, self._source, self._memory = child, source, memory
        self._wants: tuple[FrameDemand, ...] | None = None
        self._proceed()

    async def take(self, report: Report, file: str = "") -> None:
        """Count a report, deliver its frame, and let the decoder proceed."""
        pixels = self._read(report, report.width, report.height, 0)
        fitted = None if pixels is None else self._read(report, report.fitted_width, report.fitted_height, pixels.size)
        for number, source in [*self._source.readers.items()]:
            source.codec, counts = report.codec, source.counts
            counts.received += report.received
            counts.still += number in report.still
            counts.skipped += report.skipped
            counts.damaged += report.damaged
            if pixels is not None and number in report.readers:
                at = max(report.at, source.newest.at) if source.newest else report.at
                source.put(Frame(pixels, at, report.arrived_at, number in report.moved, file, fitted=fitted))
                if source.is_queued:
                    await source.drained()
        self._proceed()

    def _read(self, report: Report, width: int, height: int, offset: int) -> NDArray[np.uint8] | None:
        """Return a copy of a picture, which the decoder cannot change while a model reads it."""
        if not 0 < width * height <= PIXELS_MAX:
            return None
        data = os.pread(self._memory, 3 * width * height, offset)
        strides = (width, 1, width * height) if report.is_planar else None
        return np.ndarray((height, width, 3), np.uint8, data, strides=strides)

    def _proceed(self) -> None:
        readers = self._source.readers.items()
        wants = tuple(FrameDemand(number, source.fps, source.is_gated, source.fit) for number, source in readers)
        self.child.send(Proceed(None if wants == self._wants else wants))
        self._wants = wants

    async def play(self, descriptor: int, name: str, *, is_in_folder: bool = False) -> Fault | None:
        """Deliver the frames of an open file; return why it cannot be read."""
        source = self._source
        start_at = max(monotonic_s(), source.newest.at if source.newest else 0.0) if source.spec.is_live else 0.0
        start_at = source.playback.start_at if source.playback else start_at
        self.child.send(DecodeFile(Path(name).suffix.lower() in PICTURES, not source.is_queued, start_at), descriptor)
        while True:
            try:
                async with asyncio.timeout(HANG_S):
                    message = await self.child.receive(Report, Ended, Fault)
            except TimeoutError:
                raise SourceError(faults.crashed("decoder", "hangs")) from None
            if not isinstance(message, Report):
                return faults.BAD_FILE if isinstance(message, Fault) else None
            if message.width:
                source.set_fault(None)
            await self.take(message, name if is_in_folder else "")


@functools.lru_cache(1)
def _starts(_loop: asyncio.AbstractEventLoop) -> asyncio.Semaphore:
    """Return the limit on decoders that start at once. A hundred would all take so long that they seem to hang."""
    return asyncio.Semaphore(2 * len(os.sched_getaffinity(0)))


@contextlib.asynccontextmanager
async def started_decoder(source: Source) -> AsyncIterator[Decoder]:
    """Run a decoder until the block ends."""
    memory = memfd_create("atoll-frame", may_seal=True)
    try:
        os.ftruncate(memory, 2 * 3 * PIXELS_MAX)  # a frame and its stretched copy; only written pages take memory
        fcntl.fcntl(memory, F_ADD_SEALS, F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL)
        async with contextlib.AsyncExitStack() as stack:
            async with _starts(asyncio.get_running_loop()):
                child = await stack.enter_async_context(started("decoder"))
                child.send(source.spec.framing, memory)
                try:
                    async with asyncio.timeout(HANG_S):
                        await child.receive(Report)
                except TimeoutError:
                    raise SourceError(faults.crashed("decoder", "hangs")) from None
            yield Decoder(source, child, memory)
    finally:
        os.close(memory)
