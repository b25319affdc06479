"""A model worker's end of the channel to the control process.

It imports no numeric library, so a worker can use it before its sandbox is complete.
"""

import os
import threading
import traceback
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import TypeVar

from agent.drivers.processes.blocking_channel import BlockingChannel
from agent.foundation.errors import Malformed, Unreachable
from agent.wire.live_settings import updated
from agent.wire.worker_messages import (
    FROM_WORKER,
    TO_WORKER,
    GpuReading,
    LivenessCheck,
    LoadModel,
    ModelLoaded,
    ModelRefused,
    Pong,
    ReturnGpuMemory,
    WorkerReady,
)
from agent.wire.worker_settings import WorkerSettings

TEXT_CHARS_MAX = 1000
"""Longest text in a message to the control process."""

S = TypeVar("S", bound=WorkerSettings)


class ControlChannel:
    """Sends and receives ``agent.wire.worker_messages``, and answers liveness checks."""

    def __init__(self, channel: BlockingChannel) -> None:
        self._channel = channel
        self.text_bytes: Callable[[], int] = lambda: 0
        """Returns the memory that the texts of a language model take; each ``Pong`` reports it."""
        self.read_gpu: Callable[[], GpuReading] = GpuReading
        self.is_memory_wanted = threading.Event()
        """Set by ``ReturnGpuMemory``."""
        self._gpu = self._gpu_before_load = GpuReading()
        self._gpu_lock = threading.Lock()
        self._configure: Callable[[object], None] = lambda _: None

    def settings(self, kind: type[S]) -> S:
        """Wait for the first message. A worker reads no other before its sandbox closes.

        Raises:
            Malformed: it is not a ``kind``.
        """
        if (frame := self._channel.receive()) is None:
            raise SystemExit(0)  # the site has stopped
        message = TO_WORKER.unpack(frame[0])
        if not isinstance(message, kind):
            raise Malformed(f"the first message is {type(message).__name__}, not {kind.__name__}")
        return message

    def follow(self, settings: S, apply: Callable[[S], None]) -> None:
        """Whenever settings are sent again, call ``apply`` with ``settings`` and the live fields of the new ones."""

        def configure(wanted: object) -> None:
            if not isinstance(wanted, type(settings)):
                raise unexpected(wanted)
            apply(updated(settings, wanted)[0])

        self._configure = configure

    def send(self, message: object) -> bool:
        """Send a message from any thread; False if the control process has ended, which also ends ``messages``."""
        if isinstance(message, WorkerReady | ModelLoaded | ModelRefused):
            self.report_gpu()  # the control process places the next model when it gets these
        if isinstance(message, ModelLoaded) and not message.gpu_bytes:
            message = replace(message, gpu_bytes=max(0, self._gpu_before_load.free_bytes - self._gpu.free_bytes))
        try:
            self._channel.send(FROM_WORKER.pack(message))
        except Unreachable:
            return False
        return True

    def report_gpu(self) -> None:
        """Send the GPU's memory if it has changed."""
        with self._gpu_lock:
            if (reading := self.read_gpu()) != self._gpu:
                self._gpu = reading
                self.send(Pong(self.text_bytes(), reading))

    def send_ready(self, runtime: str, sandbox: str) -> None:
        """Report that this process is confined and waits for models."""
        self.send(WorkerReady(runtime, sandbox[:TEXT_CHARS_MAX]))

    def messages(self) -> Iterator[tuple[object, list[int]]]:
        """Yield each message with its descriptors until the channel closes, except those that every worker gets."""
        while (frame := self._channel.receive()) is not None:
            data, descriptors = frame
            message = TO_WORKER.unpack(data)
            if isinstance(message, LivenessCheck):
                self.send(Pong(self.text_bytes()))
            elif isinstance(message, ReturnGpuMemory):
                self.is_memory_wanted.set()
            elif isinstance(message, WorkerSettings):
                self._configure(message)
            else:
                if isinstance(message, LoadModel):
                    self._gpu_before_load = self._gpu
                yield message, descriptors

    def handle_in_thread(self, handle: Callable[[object, list[int]], None]) -> None:
        """Handle messages while the main thread runs the model; the process ends when the channel closes."""

        def run() -> None:
            for message, descriptors in self.messages():
                handle(message, descriptors)
            os._exit(0)

        start_thread("control", run)


def refusal(key: bytes, error: Exception, **flags: bool) -> ModelRefused:
    """Return the reply for a model that failed to load; ``flags``: those of ``ModelRefused``."""
    if isinstance(error, MemoryError):
        return ModelRefused(key, "the model does not fit the memory allowed")
    return ModelRefused(key, str(error)[:TEXT_CHARS_MAX], **flags)


def unexpected(message: object) -> Malformed:
    """Return the error for a message that this kind of worker does not handle."""
    return Malformed(f"this worker does not expect {type(message).__name__}")


def start_thread(name: str, target: Callable[..., object], *arguments: object) -> None:
    """Start a daemon thread. If it raises, the process ends, and the control process starts a new one."""

    def run() -> None:
        try:
            target(*arguments)
        except BaseException:  # noqa: BLE001 - nobody else would notice
            try:
                traceback.print_exc()
            finally:  # the code of a model may have closed the log
                os._exit(1)

    threading.Thread(target=run, name=name, daemon=True).start()
