"""Lets all streams of a camera share one connection and one decoder. Each keeps its own rate, gate and size."""

import asyncio
import itertools
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import replace
from typing import Final

from agent.features.streams.logic.source_spec import Fault, SourceSpec
from agent.features.streams.workers.sources.source import Source

CANCEL_AGAIN_S: Final = 0.5
Read = Callable[[Source], Coroutine[None, None, None]]


class SharedCamera(Source):
    """The source that is really read. It passes its faults on, and its decoder delivers to its readers."""

    def __init__(self, spec: SourceSpec, read: Read) -> None:
        super().__init__(spec)
        self._readers: dict[int, Source] = {}
        self._numbers = itertools.count()
        self._task = asyncio.create_task(read(self))

    @property
    def readers(self) -> Mapping[int, Source]:
        """The source of each stream."""
        return self._readers

    def set_fault(self, fault: Fault | None, after_s: float = 0.0) -> None:
        """Replace the fault of every reader."""
        super().set_fault(fault, after_s)
        for reader in self._readers.values():
            reader.copy_fault(self)

    async def serve(self, reader: Source) -> None:
        """Deliver to a reader until the reading ends. The last reader to leave closes the camera."""
        self._readers[number := next(self._numbers)] = reader
        reader.copy_fault(self)
        try:
            await asyncio.wait([self._task])
        finally:
            del self._readers[number]
            if not self._readers:
                _cameras.remove(self)
                await stop(self._task)


_cameras: list[SharedCamera] = []


async def share(source: Source, read: Read) -> None:
    """Join the camera that is open with the same settings, or open it with ``read``."""
    spec = replace(source.spec, fps=0.0, is_gated=False, state_file="")
    if (camera := next((camera for camera in _cameras if camera.spec == spec), None)) is None:
        _cameras.append(camera := SharedCamera(spec, read))
    await camera.serve(source)


async def stop(task: asyncio.Task[None]) -> None:
    """Cancel a task that reads, and wait for its end even if this one is cancelled meanwhile."""
    try:
        while task.cancel():  # again if a fault at the same moment has taken the cancellation's place
            await asyncio.wait([task], timeout=CANCEL_AGAIN_S)
    except asyncio.CancelledError:
        await stop(task)
        raise
