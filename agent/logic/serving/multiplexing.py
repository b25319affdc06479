"""The two ends of a multiplexed connection (``wire.multiplexed_frames``): their streams and their flow control.

Neither end ever stops reading from the connection, so one stream cannot block another. Instead, each end limits what it
sends to what the other has agreed to hold:

- A request may have ``REQUEST_WINDOW_BYTES`` of its body unconsumed. Beyond that, all requests share
  ``SHARED_WINDOW_BYTES``, so that a large body need not wait for a round trip.
- A piece of an answer may begin while less than ``ANSWER_WINDOW_BYTES`` of earlier pieces are unconsumed. An answer
  that has begun is sent completely, because the caller can only use it whole.

A small message is one frame, and leaves with the next write. Large bodies take turns, a chunk at a time, and the driver
takes chunks only while the connection accepts them.

``receive`` raises ``Malformed`` if the other end breaks a rule; the driver then closes the connection.
"""

from collections import deque
from dataclasses import dataclass
from typing import Final, NamedTuple

from agent.foundation.errors import Malformed
from agent.wire.multiplexed_frames import (
    CANCEL,
    CLOSING,
    CREDIT,
    DATA,
    HEADER,
    HEARTBEAT,
    INLINE_BYTES_MAX,
    LAST,
    PIECE,
    REQUEST,
    Data,
    FrameReader,
)

REQUEST_WINDOW_BYTES: Final = INLINE_BYTES_MAX
"""What an HTTP connection holds of a body while the memory for bodies is full."""
SHARED_WINDOW_BYTES: Final = 4 << 20
"""Fills 300 Mbit/s at a round trip of 100 ms. The 16 HTTP connections of a site could hold as much."""
TENANT_WINDOW_BYTES: Final = 3 << 20
"""The most that one tenant takes of it, since the receiver may pause that tenant's bodies and read those of others."""
ANSWER_WINDOW_BYTES: Final = 256 << 10
"""A thousand tokens, or seconds of speech, so that a stream does not wait for the round trip of its credit."""
REQUEST_CHUNK_BYTES: Final = 256 << 10
ANSWER_CHUNK_BYTES: Final = 64 << 10
"""Large requests have a connection of their own. A large answer shares one with small ones, so its turns are short."""
UPLOADS_MAX: Final = 16
"""Bodies of one tenant that take turns. With more, an overloaded link would complete none before its deadline."""


class Answer(NamedTuple):
    """A complete answer."""

    stream: int
    head: bytes
    body: bytes
    is_last: bool


class Oversized(NamedTuple):
    """An answer exceeds the limit, so its stream has been cancelled."""

    stream: int


class RequestBegun(NamedTuple):
    """A request has arrived, with all of its body or the start."""

    stream: int
    head: bytes
    body_bytes: int
    data: Data


class BodyContinued(NamedTuple):
    """More of a request's body has arrived."""

    stream: int
    data: Data


class Cancelled(NamedTuple):
    """The caller has ended the stream."""

    stream: int


class WindowOpened(NamedTuple):
    """The stream may send a piece again."""

    stream: int


class _End:
    """What both ends have in common."""

    def __init__(self) -> None:
        self._reader = FrameReader()
        self._frames: list[bytes] = []
        """Small frames for the next write."""

    def _signal(self, kind: int, stream: int = 0, amount: int = 0) -> None:
        self._frames.append(HEADER.pack(kind, stream, amount, 0, 0))

    def _take_frames(self) -> list[Data]:
        """Return the small frames in one piece, since TLS makes a record of each piece."""
        frames, self._frames = self._frames, []
        return [b"".join(frames)] if frames else []


@dataclass(slots=True, eq=False)
class _Upload:
    """A body that does not fit into its request's frame."""

    stream: int
    tenant: str
    rest: memoryview
    unconsumed: int = 0
    is_queued: bool = False

    @property
    def shared_bytes(self) -> int:
        """How much it has taken of the shared window."""
        return max(0, self.unconsumed - REQUEST_WINDOW_BYTES)


@dataclass(slots=True)
class _Download:
    """An answer whose body is incomplete."""

    head: bytes
    is_last: bool
    missing: int
    parts: list[Data]


class CallingEnd(_End):
    """Sends requests and receives their answers."""

    def __init__(self, body_bytes_max: int) -> None:
        """``body_bytes_max`` limits each answer."""
        super().__init__()
        self.last_begun: int | None = None
        """Set when the other end closes: it has not begun the streams after this one."""
        self._body_bytes_max = body_bytes_max
        self._last_stream = 0
        self._uncredited: dict[int, int] = {}
        """The open streams, with the bytes of their pieces for which no credit was sent."""
        self._consumed: dict[int, int] = {}
        """How many of these bytes are consumed."""
        self._downloads: dict[int, _Download] = {}
        self._uploads: dict[int, _Upload] = {}
        self._turns: dict[str, deque[_Upload]] = {}
        """Uploads that may be able to send, by tenant; the first tenant is next."""
        self._shared_bytes = 0
        self._shared_by: dict[str, int] = {}

    @property
    def has_output(self) -> bool:
        """Whether ``take_output`` should be called."""
        return bool(self._frames or self._turns)

    @property
    def incoming_bytes(self) -> int:
        """What is missing of the answers that have begun to arrive."""
        return sum(download.missing for download in self._downloads.values()) if self._downloads else 0

    def request(self, head: bytes, body: bytes, tenant: str) -> int:
        """Begin a stream, and return its number."""
        self._last_stream = stream = self._last_stream + 1
        self._uncredited[stream] = 0
        size = len(body)
        if size <= INLINE_BYTES_MAX:
            self._frames += HEADER.pack(REQUEST, stream, size, len(head), size), head, body
        else:
            self._frames += HEADER.pack(REQUEST, stream, size, len(head), 0), head
            upload = self._uploads[stream] = _Upload(stream, tenant, memoryview(body))
            self._queue(upload)
        return stream

    def cancel(self, stream: int) -> None:
        """End a stream, unless it has ended."""
        if stream in self._uncredited:
            self._forget(stream)
            self._signal(CANCEL, stream)

    def consume(self, piece: Answer) -> bool:
        """Note that a piece has been passed on; return whether there is a credit to send."""
        stream = piece.stream
        if stream not in self._uncredited:
            return False
        consumed = self._consumed.pop(stream, 0) + _cost(piece.head, len(piece.body))
        if consumed < ANSWER_WINDOW_BYTES // 2:
            self._consumed[stream] = consumed
            return False
        self._uncredited[stream] -= consumed
        self._signal(CREDIT, stream, consumed)
        return True

    def take_output(self) -> list[Data]:
        """Return the bytes for one write: all small frames, and one chunk."""
        while self._turns:
            upload = self._next_upload()
            size = min(len(upload.rest), REQUEST_CHUNK_BYTES, self._room(upload))
            if size <= 0:  # its next credit queues it again
                continue
            chunk, upload.rest = upload.rest[:size], upload.rest[size:]
            self._count(upload, size)
            if upload.rest:
                self._queue(upload, UPLOADS_MAX - 1)
            self._frames.append(HEADER.pack(DATA, upload.stream, 0, 0, size))
            return [*self._take_frames(), chunk]
        return self._take_frames()

    def receive(self, received: bytes) -> list[Answer | Oversized]:
        """Return the answers that these bytes complete."""
        events: list[Answer | Oversized] = []
        for kind, stream, amount, head, data in self._reader.feed(received):
            if kind == HEARTBEAT:
                continue
            if kind == CLOSING:
                self.last_begun = stream
            elif kind not in (LAST, PIECE, DATA, CREDIT) or stream > self._last_stream:
                raise Malformed(f"a caller does not expect a frame of kind {kind} for stream {stream}")
            elif stream not in self._uncredited:
                continue  # it was sent before the cancellation arrived
            elif kind == CREDIT:
                self._take_credit(stream, amount)
            elif event := (
                self._continue_answer(stream, data)
                if kind == DATA
                else self._begin_answer(stream, head, amount, data, is_last=kind == LAST)
            ):
                events.append(event)
        return events

    def _begin_answer(
        self, stream: int, head: bytes, body_bytes: int, data: Data, *, is_last: bool
    ) -> Answer | Oversized | None:
        if stream in self._downloads:
            raise Malformed(f"an answer of stream {stream} begins before the previous one is complete")
        if body_bytes > self._body_bytes_max:
            self.cancel(stream)
            return Oversized(stream)
        if not is_last:
            if self._uncredited[stream] >= ANSWER_WINDOW_BYTES:
                raise Malformed(f"the answers of stream {stream} exceed their window")
            self._uncredited[stream] += _cost(head, body_bytes)
        if len(data) != body_bytes:
            self._downloads[stream] = _Download(head, is_last, body_bytes, [])
            return self._continue_answer(stream, data)
        if is_last:
            self._forget(stream)
        return Answer(stream, head, bytes(data), is_last)

    def _continue_answer(self, stream: int, data: Data) -> Answer | None:
        download = self._downloads.get(stream)
        if download is None or len(data) > download.missing:
            raise Malformed(f"an answer of stream {stream} is longer than announced")
        download.parts.append(data)
        download.missing -= len(data)
        if download.missing:
            return None
        del self._downloads[stream]
        if download.is_last:
            self._forget(stream)
        return Answer(stream, download.head, b"".join(download.parts), download.is_last)

    def _take_credit(self, stream: int, amount: int) -> None:
        upload = self._uploads.get(stream)
        if upload is None or amount > upload.unconsumed:
            raise Malformed(f"stream {stream} gets credit for more than it has sent")
        self._count(upload, -amount)
        if upload.rest and not upload.is_queued:
            self._queue(upload, UPLOADS_MAX - 1)

    def _forget(self, stream: int) -> None:
        del self._uncredited[stream]
        if self._consumed:
            self._consumed.pop(stream, None)
        if self._downloads:
            self._downloads.pop(stream, None)
        if self._uploads and (upload := self._uploads.pop(stream, None)):
            self._count(upload, -upload.unconsumed)
            upload.rest = memoryview(b"")  # its turn is skipped

    def _queue(self, upload: _Upload, place: int | None = None) -> None:
        """Give an upload a turn, after ``place`` others of its tenant or after all."""
        upload.is_queued = True
        turns = self._turns.setdefault(upload.tenant, deque())
        turns.insert(len(turns) if place is None else place, upload)

    def _next_upload(self) -> _Upload:
        tenant = next(iter(self._turns))
        turns = self._turns.pop(tenant)
        upload = turns.popleft()
        upload.is_queued = False
        if turns:
            self._turns[tenant] = turns
        return upload

    def _room(self, upload: _Upload) -> int:
        own = max(0, REQUEST_WINDOW_BYTES - upload.unconsumed)
        of_tenant = TENANT_WINDOW_BYTES - self._shared_by.get(upload.tenant, 0)
        return own + min(SHARED_WINDOW_BYTES - self._shared_bytes, of_tenant)

    def _count(self, upload: _Upload, change: int) -> None:
        """Change an upload's unconsumed bytes, and with them its part of the shared window."""
        before = upload.shared_bytes
        upload.unconsumed += change
        taken = upload.shared_bytes - before
        self._shared_bytes += taken
        if of_tenant := self._shared_by.pop(upload.tenant, 0) + taken:
            self._shared_by[upload.tenant] = of_tenant


@dataclass(slots=True)
class _Stream:
    """A request that has not got its last answer."""

    missing: int
    """Bytes of its body that have not arrived."""
    unconsumed: int = 0
    """Bytes of its body that have arrived in ``DATA`` frames, and for which no credit was sent."""
    uncredited: int = 0
    """Bytes of its pieces for which no credit has come."""


class AnsweringEnd(_End):
    """Receives requests and sends their answers."""

    def __init__(self) -> None:
        super().__init__()
        self._last_stream = 0
        self._streams: dict[int, _Stream] = {}
        self._backlogs: dict[int, deque[tuple[bytes, Data]]] = {}
        """Frames of large answers and of those behind them, each as its start and its data; the first is next."""
        self._shared_bytes = 0

    @property
    def has_output(self) -> bool:
        """Whether ``take_output`` should be called."""
        return bool(self._frames or self._backlogs)

    def receive(self, received: bytes) -> list[RequestBegun | BodyContinued | Cancelled | WindowOpened]:
        """Return what these bytes say."""
        events: list[RequestBegun | BodyContinued | Cancelled | WindowOpened] = []
        for kind, number, amount, head, data in self._reader.feed(received):
            if kind == REQUEST and number == self._last_stream + 1 and len(data) <= amount:
                self._last_stream = number
                self._streams[number] = _Stream(amount - len(data))
                events.append(RequestBegun(number, head, amount, data))
            elif kind not in (DATA, CREDIT, CANCEL) or number > self._last_stream:
                raise Malformed(f"a receiver does not expect this frame of kind {kind} for stream {number}")
            elif kind == CANCEL:
                self._backlogs.pop(number, None)
                if self._forget(number):
                    events.append(Cancelled(number))
            elif (stream := self._streams.get(number)) is None:
                continue  # it was sent before the last answer arrived
            elif kind == DATA:
                self._take_data(stream, len(data))
                events.append(BodyContinued(number, data))
            elif amount > stream.uncredited:
                raise Malformed(f"stream {number} gets credit for more than it has sent")
            else:
                stream.uncredited -= amount
                events.append(WindowOpened(number))
        return events

    def consume(self, number: int, size: int) -> None:
        """Note that so many bytes of ``BodyContinued`` have been taken, so that the caller sends more."""
        if (stream := self._streams.get(number)) is not None:
            self._count(stream, -size)
            self._signal(CREDIT, number, size)

    def is_window_full(self, number: int) -> bool:
        """Whether the stream's next piece must wait for ``WindowOpened``."""
        stream = self._streams.get(number)
        return stream is not None and stream.uncredited >= ANSWER_WINDOW_BYTES

    def answer(self, number: int, head: bytes, body: bytes, *, is_last: bool) -> None:
        """Send an answer, unless the stream has ended. The last one needs no room in the window."""
        if (stream := self._streams.get(number)) is None:
            return
        size = len(body)
        if is_last:
            self._forget(number)
        else:
            assert stream.uncredited < ANSWER_WINDOW_BYTES, "the driver waits for the window"
            stream.uncredited += _cost(head, size)
        kind = LAST if is_last else PIECE
        if size <= INLINE_BYTES_MAX and number not in self._backlogs:
            self._frames += HEADER.pack(kind, number, size, len(head), size), head, body
            return
        backlog = self._backlogs.setdefault(number, deque())
        start, whole = HEADER.pack(kind, number, size, len(head), 0) + head, memoryview(body)
        for at in range(0, max(size, 1), ANSWER_CHUNK_BYTES):
            chunk = whole[at : at + ANSWER_CHUNK_BYTES]
            backlog.append((start + HEADER.pack(DATA, number, 0, 0, len(chunk)), chunk))
            start = b""

    def heartbeat(self) -> None:
        """Show the caller that the connection works."""
        self._signal(HEARTBEAT)

    def close(self) -> None:
        """Tell the caller which requests have begun. Nothing may be received afterwards."""
        self._signal(CLOSING, self._last_stream)

    def take_output(self) -> list[Data]:
        """Return the bytes for one write: all small frames, and one chunk."""
        if not self._backlogs:
            return self._take_frames()
        number = next(iter(self._backlogs))
        backlog = self._backlogs.pop(number)
        start, chunk = backlog.popleft()
        if backlog:
            self._backlogs[number] = backlog
        self._frames.append(start)
        return [*self._take_frames(), chunk]

    def _take_data(self, stream: _Stream, size: int) -> None:
        stream.missing -= size
        self._count(stream, size)
        if stream.missing < 0 or self._shared_bytes > SHARED_WINDOW_BYTES:
            raise Malformed("a body is longer than announced, or exceeds its window")

    def _count(self, stream: _Stream, change: int) -> None:
        """Change a body's unconsumed bytes, and with them its part of the shared window."""
        self._shared_bytes -= max(0, stream.unconsumed - REQUEST_WINDOW_BYTES)
        stream.unconsumed += change
        self._shared_bytes += max(0, stream.unconsumed - REQUEST_WINDOW_BYTES)

    def _forget(self, number: int) -> bool:
        """End a stream; False if it has ended before."""
        stream = self._streams.pop(number, None)
        if stream is not None and stream.unconsumed:
            self._count(stream, -stream.unconsumed)
        return stream is not None


def _cost(head: bytes, body_bytes: int) -> int:
    """How much of the window a piece takes. An empty one takes memory too."""
    return HEADER.size + len(head) + body_bytes
