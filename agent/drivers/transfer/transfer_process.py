"""Starts a transfer process when a stream needs it, and ends it when it is idle.

The gateway has one for sending, and the control process one for receiving. Each dies with its parent, so no stream
outlives the process that checks whether it may go on. The parent keeps a copy of each connection: with it, it ends the
stream at once, and the site's traffic count knows the connection.
"""

import asyncio
import contextlib
import logging
import math
import socket
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import agent
from agent.drivers.processes.blocking_channel import pair
from agent.drivers.processes.child_process import bare_environment
from agent.drivers.processes.early_start import EarlyProcess
from agent.drivers.processes.process_channel import Channel
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.cpu_starvation import patient_timeout
from agent.drivers.system.link_timeouts import kernel_acknowledged_bytes
from agent.foundation.errors import AtollError, Busy, Unreachable
from agent.wire.internal.transfers import FROM_TRANSFERS, TO_TRANSFERS, StartReceiving, StartSending, StreamFailed

MODULE: Final = "agent.drivers.transfer"
STREAMS_MAX: Final = 64
"""Each has a thread, a buffer of one chunk and three descriptors. Further transfers go chunk by chunk."""
IDLE_S: Final = 30.0
"""A start takes a tenth of a second of CPU time, so the process waits for a model's next file or a job's next round."""
START_TIMEOUT_S: Final = 10.0
START_AGAIN_S: Final = 300.0
"""Pause after a start has failed."""
END_TIMEOUT_S: Final = 10.0
"""A process hangs if the thread of a stream has not ended by then."""
_DISCARD_UNSENT: Final = struct.pack("ii", 1, 0)
"""``SO_LINGER`` with no time to linger."""

_log = logging.getLogger("atoll.processes")


class Stream:
    """The parent's end of one stream."""

    def __init__(self, connection: socket.socket, channel: Channel, on_hang: Callable[[], None]) -> None:
        self._connection, self._channel, self._on_hang = connection, channel, on_hang
        self._reason = ""

    @property
    def delivered_bytes(self) -> int:
        """What has reached the other end of the connection."""
        return kernel_acknowledged_bytes(self._connection)

    def post(self, message: object) -> None:
        """Send a message to the stream's thread. If that fails, ``receive`` says so."""
        try:
            self._channel.post(TO_TRANSFERS.pack(message))
        except AtollError as error:
            self.abort(str(error))

    async def receive(self) -> Any:
        """Return the thread's next message; ``Unreachable`` when the stream has ended."""
        frame = await self._channel.receive()
        message = None if frame is None else FROM_TRANSFERS.unpack(frame[0])
        if message is None or isinstance(message, StreamFailed):
            reason = "it was closed, or the transfer process has ended" if message is None else message.reason
            raise Unreachable("the stream has ended", why=self._reason or reason)
        return message

    def abort(self, reason: str) -> None:
        """Let nothing more pass. What the kernel has not sent yet is discarded."""
        self._reason = self._reason or reason
        with contextlib.suppress(OSError):  # it has ended already
            self._connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _DISCARD_UNSENT)
            self._connection.shutdown(socket.SHUT_RDWR)

    async def close(self) -> None:
        """End the stream, and wait until its thread has stopped using the blob's file."""
        self.abort("it was closed")
        self._channel.end_sending()
        try:
            async with patient_timeout(END_TIMEOUT_S):
                while await self._channel.receive() is not None:
                    pass
        except TimeoutError:
            self._on_hang()
        finally:
            self._channel.close()
            self._connection.close()


class TransferProcess:
    """The transfer process of this process, running or not."""

    def __init__(self) -> None:
        self._task: asyncio.Task[None] | None = None
        self._process: EarlyProcess | None = None
        self._channel: Channel | None = None
        """Set while the process is ready."""
        self._start_ended = asyncio.Event()
        self._start_again_at = -math.inf
        self._places = 0
        self._idle_timer: asyncio.TimerHandle | None = None

    @contextlib.contextmanager
    def place(self) -> Iterator[None]:
        """Hold the place of one stream, and begin to start the process if it is not running.

        Raises:
            Busy: all places are taken, or the process could not be started a short while ago.
        """
        if self._places >= STREAMS_MAX:
            raise Busy("too many streams of blobs", why=f"the limit is {STREAMS_MAX}")
        if monotonic_s() < self._start_again_at:
            raise _not_running()
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        if self._task is None:
            self._start_ended = asyncio.Event()
            self._task = asyncio.create_task(self._run(self._start_ended), name="transfer-process")
        self._places += 1
        try:
            yield
        finally:
            self._places -= 1
            if not self._places:
                self._idle_timer = asyncio.get_running_loop().call_later(IDLE_S, self._end)

    async def wait_until_ready(self) -> None:
        """Call it with a ``place``; ``Busy`` if the process does not start."""
        await self._start_ended.wait()
        if self._channel is None:
            raise _not_running()

    def start_stream(
        self, start: StartSending | StartReceiving, connection: socket.socket, files: Sequence[int] = ()
    ) -> Stream:
        """Begin a stream, which then owns the connection.

        Raises:
            AtollError: the process has ended.
            OSError: no descriptor is left.
        """
        if self._channel is None:
            raise _not_running()
        process = self._process
        ours, theirs = pair()
        with theirs, contextlib.ExitStack() as on_failure:
            on_failure.enter_context(ours)
            self._channel.post(TO_TRANSFERS.pack(start), (theirs.fileno(), connection.fileno(), *files))
            on_failure.pop_all()
        return Stream(connection, Channel(ours), lambda: self._end_hanging(process))

    async def close(self) -> None:
        """End the process, and so all streams."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        if (task := self._task) is not None:
            self._end()
            await asyncio.wait([task])

    def _end(self) -> None:
        task, self._task, self._channel, self._process = self._task, None, None, None
        self._start_ended.set()
        if task is not None:
            task.cancel()

    def _end_hanging(self, process: EarlyProcess | None) -> None:
        if process is self._process:
            _log.warning("the transfer process hangs and is ended; transfers go on with a new one")
            self._end()

    async def _run(self, start_ended: asyncio.Event) -> None:
        try:
            with contextlib.ExitStack() as stack:
                process = EarlyProcess(MODULE, bare_environment())
                process.watch()
                stack.callback(process.kill)
                channel = stack.enter_context(contextlib.closing(Channel(process.channel)))
                await _require_ready(channel, process.pid)
                self._process, self._channel = process, channel
                start_ended.set()
                await channel.receive()
                _log.warning("the transfer process has ended unexpectedly; transfers go on with a new one")
        except (AtollError, OSError, RuntimeError) as error:  # RuntimeError: no thread is left
            self._start_again_at = monotonic_s() + START_AGAIN_S
            _log.warning(
                "the transfer process cannot be started (%s); for %.0f s, blobs move chunk by chunk, which is slower",
                str(error) or "it does not answer",
                START_AGAIN_S,
            )
        self._task = None
        self._end()


async def _require_ready(channel: Channel, pid: int) -> None:
    async with patient_timeout(START_TIMEOUT_S, pid):
        frame = await channel.receive()
    if frame is None:
        raise Unreachable("it has ended at once")
    if (version := FROM_TRANSFERS.unpack(frame[0]).version) != agent.__version__:
        raise Unreachable(f"the installed program is {version} now", mend="restart the agent")


def _not_running() -> Busy:
    return Busy("the transfer process is not running")
