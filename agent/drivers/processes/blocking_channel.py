"""Frames between the processes of one site, over an inherited Unix socket pair.

Both ends belong to this site, so frames arrive complete or not at all. Their content is still validated by
``agent.wire.gateway_control_messages`` and ``agent.wire.worker_messages``.

A frame is ``length (4, big-endian) | descriptors (1) | data``. File descriptors are sent as ``SCM_RIGHTS`` with
the frame's first byte. A single read never crosses from bytes with descriptors into later ones with others, so
descriptors arrive in frame order and are assigned by the count in the header (Linux ``unix(7)``).

When the other process closes the channel or is killed, ``receive`` returns None.
"""

import argparse
import contextlib
import ctypes
import os
import signal
import socket
import struct
import threading
from collections import deque
from collections.abc import Sequence
from typing import Self

from agent.drivers.system.platforms import IS_LINUX
from agent.foundation.errors import Malformed, Unreachable

FRAME_BYTES_MAX = 16 << 20
"""The largest frames hold the tokens of all applications, or a number for each of 100,000 models."""
DESCRIPTORS_MAX = 242
"""Most descriptors in one frame: the files of a model (``MODEL_FILES_MAX``), and the two of a hold-out."""
READ_BYTES = 1 << 16
"""Small enough that the C library takes the buffer from its heap instead of mapping memory for each read."""

_HEADER = struct.Struct("!IB")
_DESCRIPTOR = struct.Struct("i")
_ANCILLARY_BYTES = socket.CMSG_SPACE(DESCRIPTORS_MAX * _DESCRIPTOR.size) if IS_LINUX else 0
_PR_SET_PDEATHSIG = 1

Frame = tuple[bytes, list[int]]


def pair() -> tuple[socket.socket, socket.socket]:
    """Create two connected ends; neither is inherited by other processes unless passed explicitly."""
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)


def inherited_descriptor() -> int:
    """Return ``--channel-fd``, the only argument of a process that gets its settings over the channel."""
    parser = argparse.ArgumentParser(description="A part of a site; atoll run starts it.")
    parser.add_argument("--channel-fd", type=int, required=True)
    return int(parser.parse_args().channel_fd)


def exit_with_parent() -> None:
    """Let the kernel kill this process when the thread that started it ends (Linux only)."""
    if IS_LINUX:
        ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def header(data: bytes, descriptors: Sequence[int]) -> bytes:
    """Return what precedes the data of a frame."""
    if len(data) > FRAME_BYTES_MAX or len(descriptors) > DESCRIPTORS_MAX:
        raise ValueError(f"frame of {len(data)} bytes with {len(descriptors)} descriptors")
    return _HEADER.pack(len(data), len(descriptors))


def ancillary(descriptors: Sequence[int]) -> list[tuple[int, int, bytes]]:
    """Return the descriptors as ``sendmsg`` takes them."""
    if not descriptors:
        return []
    return [(socket.SOL_SOCKET, socket.SCM_RIGHTS, b"".join(map(_DESCRIPTOR.pack, descriptors)))]


def closed_error() -> Unreachable:
    """Return the error for sending on a closed channel."""
    return Unreachable("the channel is closed", why="the other process is gone")


class FrameAssembler:
    """Assembles frames from single reads."""

    def __init__(self) -> None:
        self._data = bytearray()
        self._descriptors: deque[int] = deque()

    def read(self, connection: socket.socket, flags: int = 0) -> bool:
        """Read once; False at the end of the stream."""
        try:
            data, ancillary, flags, _ = connection.recvmsg(
                READ_BYTES, _ANCILLARY_BYTES, flags | socket.MSG_CMSG_CLOEXEC
            )
        except (ConnectionError, ValueError):
            return False
        for level, kind, content in ancillary:
            if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
                complete = content[: len(content) - len(content) % _DESCRIPTOR.size]
                self._descriptors.extend(number for (number,) in _DESCRIPTOR.iter_unpack(complete))
        if flags & socket.MSG_CTRUNC:
            raise Malformed("descriptors were lost on a channel", why="the process may be at its limit of open files")
        self._data += data
        return bool(data)

    def next(self) -> Frame | None:
        """Return the next complete frame, if there is one."""
        if len(self._data) < _HEADER.size:
            return None
        length, count = _HEADER.unpack_from(self._data)
        if length > FRAME_BYTES_MAX or count > DESCRIPTORS_MAX:
            raise Malformed(f"channel frame of {length} bytes with {count} descriptors")
        end = _HEADER.size + length
        if len(self._data) < end:
            return None
        if len(self._descriptors) < count:
            raise Malformed("channel frame lacks its descriptors")
        data = bytes(memoryview(self._data)[_HEADER.size : end])
        del self._data[:end]
        return data, [self._descriptors.popleft() for _ in range(count)]

    def close(self) -> None:
        """Close the descriptors that nobody has taken."""
        if self._descriptors:
            self._data.clear()  # their frame would be incomplete without them
        while self._descriptors:
            os.close(self._descriptors.popleft())


class BlockingChannel:
    """One end of a channel in a process without asyncio. One thread receives; any thread may send."""

    def __init__(self, connection: socket.socket) -> None:
        """Take over ``connection`` (a connected AF_UNIX stream socket)."""
        connection.setblocking(True)
        self._connection = connection
        self._assembly = FrameAssembler()
        self._sending = threading.Lock()

    @classmethod
    def from_descriptor(cls, descriptor: int) -> Self:
        """Open the end that was inherited as a descriptor (``--channel-fd``)."""
        return cls(socket.socket(fileno=descriptor))

    def fileno(self) -> int:
        """Return the descriptor, for a selector."""
        return self._connection.fileno()

    def send(self, data: bytes, descriptors: Sequence[int] = ()) -> None:
        """Send a frame; ``descriptors`` stay the caller's.

        Raises:
            Unreachable: the other process is gone.
        """
        rest = memoryview(header(data, descriptors) + data)
        with self._sending:
            try:
                while rest:
                    sent = self._connection.sendmsg([rest], ancillary(descriptors))
                    descriptors = ()
                    rest = rest[sent:]
            except OSError as error:
                raise closed_error() from error

    def receive(self) -> Frame | None:
        """Wait for the next frame with its descriptors, which the caller owns; None at the end.

        Raises:
            Malformed: invalid frames.
        """
        while (frame := self._assembly.next()) is None:
            if not self._assembly.read(self._connection):
                return None
        return frame

    def receive_waiting(self) -> list[Frame] | None:
        """As ``receive``, but return the frames that have come, perhaps none, without waiting."""
        with contextlib.suppress(BlockingIOError):
            if not self._assembly.read(self._connection, socket.MSG_DONTWAIT):
                return None
        return list(iter(self._assembly.next, None))

    def close_copy(self) -> None:
        """Close this process's copy; the other process that holds it is not affected."""
        self._connection.close()
        self._assembly.close()

    def close(self) -> None:
        """Shut down the connection; the other end sees the end of the stream."""
        with contextlib.suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)
        self.close_copy()
