"""A channel between the processes of a site, for asyncio.

``agent.drivers.processes.blocking_channel`` describes its frames.
"""

import asyncio
import contextlib
import os
import socket
from collections import deque
from collections.abc import Sequence
from typing import Self

from agent.drivers.processes.blocking_channel import Frame, FrameAssembler, ancillary, closed_error, header
from agent.drivers.system.shielding import shield
from agent.foundation.errors import Busy, Malformed, Unreachable

LATER_S = 0.05
"""Longest time that a frame waits to be sent with the next one."""
QUEUE_FRAMES_MAX = 1024
"""Frames queued for a slow reader; beyond it ``send`` fails, so that memory stays bounded."""


class _Outgoing:
    """A queued frame: its unsent bytes, and duplicated descriptors until they are sent."""

    def __init__(self, data: bytes, descriptors: Sequence[int], done: asyncio.Future[None]) -> None:
        self.rest = memoryview(data)
        self.descriptors = list(descriptors)
        self.done = done

    def write(self, connection: socket.socket) -> None:
        """Write the rest; ``BlockingIOError`` if the socket does not accept all of it."""
        while self.rest:
            sent = connection.sendmsg([self.rest], ancillary(self.descriptors))
            self.close()
            self.rest = self.rest[sent:]

    def close(self) -> None:
        for descriptor in self.descriptors:
            os.close(descriptor)
        self.descriptors = []


class Channel:
    """One end of a channel in an asyncio (or uvloop) loop. One task receives; any task may send."""

    def __init__(self, connection: socket.socket, frames_max: int = QUEUE_FRAMES_MAX) -> None:
        """Take over ``connection`` (a connected AF_UNIX stream socket); needs a running loop."""
        connection.setblocking(False)
        self._connection, self._frames_max = connection, frames_max
        self._loop = asyncio.get_running_loop()
        self._assembly = FrameAssembler()
        self._outgoing: deque[_Outgoing] = deque()
        self._later = b""
        """Frames that are sent with the next one."""
        self._timer: asyncio.TimerHandle | None = None
        """Sends them if there is none in time."""
        self._readable: asyncio.Future[None] | None = None
        self._is_closed = self._is_ended = self._is_watched = False

    @classmethod
    def from_descriptor(cls, descriptor: int) -> Self:
        """Open the end that was inherited as a descriptor (``--channel-fd``)."""
        return cls(socket.socket(fileno=descriptor))

    async def send(self, data: bytes, descriptors: Sequence[int] = ()) -> None:
        """Send a frame, in the order of calls; ``descriptors`` stay the caller's.

        A cancelled call still sends its complete frame.

        Raises:
            Unreachable: the other process is gone.
            Busy: ``frames_max`` frames are queued.
        """
        self.post(data, descriptors)
        await self.drain()

    async def drain(self) -> None:
        """Wait until the frames that are queued now are sent; raises ``Unreachable`` if the other process goes."""
        if self._outgoing:
            await shield(self._outgoing[-1].done)

    def post(self, data: bytes, descriptors: Sequence[int] = ()) -> None:
        """Queue a frame, without waiting until it is sent; errors as for ``send``."""
        self._check()
        self._queue(self._take_later() + header(data, descriptors) + data, descriptors)

    def post_later(self, data: bytes) -> None:
        """Queue a frame that is sent with the next one, or after ``LATER_S``: the other process wakes up once for both.

        Errors as for ``send``.
        """
        self._check()
        self._later += header(data, ()) + data
        if self._timer is None:
            self._timer = self._loop.call_later(LATER_S, self._send_later)

    def _check(self) -> None:
        if self._is_closed:
            raise closed_error()
        if len(self._outgoing) >= self._frames_max:
            raise Busy("the channel is full", why="the other process does not read")

    def _take_later(self) -> bytes:
        frames, self._later = self._later, b""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        return frames

    def _send_later(self) -> None:
        frames = self._take_later()
        if frames and not self._is_closed:
            with contextlib.suppress(Unreachable):
                self._queue(frames, ())

    def _queue(self, frame: bytes, descriptors: Sequence[int]) -> None:
        outgoing = _Outgoing(frame, [os.dup(d) for d in descriptors], self._loop.create_future())
        self._outgoing.append(outgoing)
        if len(self._outgoing) == 1:
            self._flush()
            if self._is_closed:
                raise closed_error()
            if self._outgoing:
                self._loop.add_writer(self._connection.fileno(), self._flush_rest)

    async def receive(self) -> Frame | None:
        """Return the next frame with its descriptors, which the caller owns; None at the end.

        Raises:
            Malformed: invalid frames.
        """
        while (frame := self._assembly.next()) is None:
            if self._is_closed or self._is_ended:
                return None
            await self._wait_readable()
        return frame

    @property
    def is_over(self) -> bool:
        """Whether either end is closed."""
        if self._is_closed:
            return True
        try:
            return not self._connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except BlockingIOError:
            return False
        except OSError:
            return True

    def end_sending(self) -> None:
        """Let the other process see the end of the channel; what it still sends can be received."""
        with contextlib.suppress(OSError):
            self._connection.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        """Close this end: a waiting ``receive`` returns None, waiting sends raise Unreachable."""
        self._send_later()
        self._end()

    def _end(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self._loop.remove_writer(self._connection.fileno())
        self._loop.remove_reader(self._connection.fileno())
        self._connection.close()
        self._assembly.close()
        if self._readable is not None and not self._readable.done():
            self._readable.set_result(None)
        while self._outgoing:
            outgoing = self._outgoing.popleft()
            outgoing.close()
            if not outgoing.done.done():
                outgoing.done.set_exception(closed_error())
                outgoing.done.exception()  # or it is logged for a posted frame; ``receive`` reports the closed channel

    async def _wait_readable(self) -> None:
        assert self._readable is None, "one task receives"
        self._readable = self._loop.create_future()
        if not self._is_watched:
            self._loop.add_reader(self._connection.fileno(), self._read)
            self._is_watched = True
        try:
            await self._readable
        finally:
            self._readable = None

    def _read(self) -> None:
        """Read for the waiting receiver. Without one, stop watching the socket, so that data waits there.

        The socket stays watched between messages: that saves four system calls for each.
        """
        if self._readable is None or self._readable.done():
            self._loop.remove_reader(self._connection.fileno())
            self._is_watched = False
            return
        try:
            self._is_ended = not self._assembly.read(self._connection)
        except BlockingIOError:
            return
        except Malformed as error:
            self._readable.set_exception(error)
        else:
            self._readable.set_result(None)

    def _flush(self) -> None:
        try:
            while self._outgoing:
                self._outgoing[0].write(self._connection)
                done = self._outgoing.popleft().done
                if not done.done():
                    done.set_result(None)
        except BlockingIOError:
            return
        except OSError:
            self._read_rest()
            self._end()

    def _flush_rest(self) -> None:
        self._flush()
        if not self._outgoing and not self._is_closed:
            self._loop.remove_writer(self._connection.fileno())

    def _read_rest(self) -> None:
        """Read what the other process sent before it ended; ``receive`` returns it after ``close``, too."""
        with contextlib.suppress(OSError, Malformed):
            while self._assembly.read(self._connection):
                pass
