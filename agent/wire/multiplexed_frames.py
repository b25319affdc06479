"""The frames in which two gateways exchange many inference requests on one connection.

A request and its answers form a *stream*, as in HTTP/2 (RFC 9113, section 5). The caller numbers its streams from 1
upwards. A frame is ``HEADER``, then a head, then data:

=========  ========  ==================  ==================================================================
kind       sender    amount              meaning
=========  ========  ==================  ==================================================================
REQUEST    caller    size of the body    begins a stream; the data is the body or its start
PIECE      receiver  size of the body    an answer that others follow
LAST       receiver  size of the body    the answer that ends the stream
DATA       both      0                   continues the stream's incomplete body
CREDIT     both      bytes               so much of the stream has been consumed (``serving.multiplexing``)
CANCEL     caller    0                   ends the stream, and the work on it
HEARTBEAT  receiver  0                   shows that the connection works
CLOSING    receiver  0                   the connection ends; no stream with a higher number has begun
=========  ========  ==================  ==================================================================

A head is UTF-8 text in lines: the path or the status, and then the name and the value of each HTTP header.
"""

import struct
from collections.abc import Mapping
from itertools import chain
from typing import Final

from agent.foundation.errors import Malformed

PATH: Final = "/v2/multiplex"
PROTOCOL: Final = "atoll-multiplex/1"
"""Path and ``Upgrade`` header of the HTTP request that switches a connection to these frames."""

REQUEST, PIECE, LAST, DATA, CREDIT, CANCEL, HEARTBEAT, CLOSING = range(1, 9)

HEADER: Final = struct.Struct("<BQQHI")
"""Kind, stream, amount, length of the head, length of the data."""
HEAD_BYTES_MAX: Final = 0xFFFF
"""Several times the longest labels and trace state together."""
INLINE_BYTES_MAX: Final = 64 << 10
"""Data in a frame other than ``DATA``. Such a frame is kept until it is complete."""

Data = bytes | memoryview
Frame = tuple[int, int, int, bytes, Data]
"""Kind, stream, amount, head and data."""


def pack_head(first: str, headers: Mapping[str, str]) -> bytes:
    """Return the head of a request or an answer.

    Raises:
        ValueError: it contains a line break, or is too long.
    """
    head = "\n".join((first, *chain.from_iterable(headers.items()))).encode()
    if head.count(b"\n") != 2 * len(headers) or len(head) > HEAD_BYTES_MAX:
        raise ValueError("a header contains a line break, or is too long")
    return head


def unpack_head(head: bytes) -> tuple[str, dict[str, str]]:
    """Return the first line and the headers, or raise ``Malformed``."""
    try:
        lines = head.decode().split("\n")
        return lines[0], dict(zip(lines[1::2], lines[2::2], strict=True))
    except ValueError:
        raise Malformed("the head of a frame is not valid", why="it is not UTF-8, or a header has no value") from None


class FrameReader:
    """Splits received bytes into frames. A ``DATA`` frame is returned in the parts in which it arrives, uncopied."""

    def __init__(self) -> None:
        self._incomplete = bytearray()
        """The start of a frame."""
        self._needed = 0
        """It is not looked at again before it has this length."""
        self._data_stream = 0
        self._data_left = 0
        """Bytes of the current ``DATA`` frame that have not arrived."""

    def feed(self, received: bytes) -> list[Frame]:
        """Return the frames that these bytes complete, or raise ``Malformed``."""
        if self._incomplete:
            self._incomplete += received
            if len(self._incomplete) < self._needed:
                return []
            received = bytes(self._incomplete)
            self._incomplete.clear()

        frames: list[Frame] = []
        at, size = 0, len(received)
        while at < size:
            if self._data_left:
                part = memoryview(received)[at : at + self._data_left]
                frames.append((DATA, self._data_stream, 0, b"", part))
                self._data_left -= len(part)
                at += len(part)
                continue
            head_at = at + HEADER.size
            if head_at > size:
                self._keep(received[at:], HEADER.size)
                break
            kind, stream, amount, head_bytes, data_bytes = HEADER.unpack_from(received, at)
            if kind == DATA and not head_bytes:
                self._data_stream, self._data_left = stream, data_bytes
                at = head_at
                continue
            if kind == DATA or data_bytes > INLINE_BYTES_MAX:
                raise Malformed(f"a frame of kind {kind} has a head of {head_bytes} and {data_bytes} more bytes")
            data_at = head_at + head_bytes
            end = data_at + data_bytes
            if end > size:
                self._keep(received[at:], end - at)
                break
            frames.append((kind, stream, amount, received[head_at:data_at], received[data_at:end]))
            at = end
        return frames

    def _keep(self, start: bytes, needed: int) -> None:
        self._incomplete += start
        self._needed = needed
