"""Reads an HTTP response from a socket. Unlike ``http.client``, it can take all that has arrived without waiting.

Source: RFC 9112, sections 4 (status line), 6.3 (length of the body) and 7.1 (chunks).
"""

import re
import socket
import ssl
from http.client import BadStatusLine, HTTPException, IncompleteRead, RemoteDisconnected
from typing import Final

READ_BYTES: Final = 64 << 10
"""More than a record of TLS, so a read leaves nothing behind that ``epoll`` would not see."""
HEAD_BYTES_MAX: Final = 256 << 10
"""Far more than proxies allow for all headers. It also limits the line before a chunk."""
INTERIM_MAX: Final = 100
"""Responses with a status of 1xx before the real one."""
FINAL_STATUS_MIN: Final = 200
WITHOUT_BODY: Final = (204, 304)
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.(\d) +([1-9]\d\d)\s")
_BLANK_LINE: Final = re.compile(rb"\n\r?\n")
_CHUNK_START: Final = re.compile(rb"(?:\r?\n)? *([0-9a-fA-F]{1,16})[ \t]*(?:;[^\n]*)?\r?\n")
_LENGTH: Final = re.compile(r"[0-9]{1,18}")


class ResponseReader:
    """One response. Reading raises ``OSError`` or ``HTTPException``."""

    def __init__(self, connected: socket.socket) -> None:
        """Wait for the headers.

        Raises:
            RemoteDisconnected: the server has closed the connection without a byte.
        """
        self._socket = connected
        self._buffer = b""
        self._chunk_bytes_left = 0
        self._is_broken = False
        self._is_persistent = False
        self.status = 0
        self.headers: dict[str, str] = {}
        """By their names in lower case."""
        for _ in range(INTERIM_MAX):
            self._read_head()
            if self.status >= FINAL_STATUS_MIN:
                break
        self.is_chunked = self.headers.get("transfer-encoding", "").lower() == "chunked"
        self.bytes_left: int | None = None
        """Of the announced length; None if there is none."""
        length = self.headers.get("content-length", "")
        if self.status in WITHOUT_BODY:
            self.bytes_left = 0
        elif not self.is_chunked and _LENGTH.fullmatch(length):
            self.bytes_left = int(length)
        self.has_ended = self.bytes_left == 0
        """Whether no more of the body will come; ``read_piece`` then raises if its chunks have broken off."""

    @property
    def is_reusable(self) -> bool:
        """Whether the connection can take another request."""
        rest = b"\r\n" if self.is_chunked else b""
        return self._is_persistent and self.has_ended and not self._is_broken and self._buffer == rest

    @property
    def awaits_body(self) -> bool:
        """Whether a part of the body may still have to arrive."""
        return self.bytes_left is None or len(self._buffer) < self.bytes_left

    def fileno(self) -> int:
        """Return the socket's descriptor."""
        return self._socket.fileno()

    def read(self, bytes_max: int) -> bytes:
        """Return the body, or its first ``bytes_max``. It may be shorter than announced."""
        if not self.awaits_body:  # most answers come with their headers
            return self._take()[:bytes_max]
        pieces = []
        size = 0
        while size < bytes_max and (piece := self.read_piece()):
            pieces.append(piece)
            size += len(piece)
        return b"".join(pieces)[:bytes_max]

    def read_piece(self) -> bytes:
        """Wait for more of the body, and return at most one chunk; nothing at the end."""
        while not self.has_ended:
            if piece := self._take(chunks_max=1):
                return piece
            if not self.has_ended:
                self._receive()
        if self._is_broken:
            raise IncompleteRead(b"")
        return b""

    def stop_waiting(self) -> bytes:
        """Prepare for ``read_arrived``, and return the part of the body that has been received already."""
        self._socket.setblocking(False)
        return self._take()

    def read_arrived(self) -> bytes:
        """Return what has arrived of the body, which may be nothing."""
        try:
            self._receive()
        except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
            return b""
        return self._take()

    def _read_head(self) -> None:
        while (blank := _BLANK_LINE.search(self._buffer)) is None:
            if len(self._buffer) > HEAD_BYTES_MAX:
                raise HTTPException("its headers are too long")
            if not b"HTTP/".startswith(self._buffer[:5]):
                break
            received = self._socket.recv(READ_BYTES)
            if not received and self._buffer:
                raise IncompleteRead(b"")
            if not received:
                raise RemoteDisconnected("Remote end closed connection without response")
            self._buffer += received
        status_line = _STATUS_LINE.match(self._buffer)
        if blank is None or status_line is None:
            raise BadStatusLine("its response is not HTTP")
        self.status = int(status_line[2])
        self.headers = {}
        for line in self._buffer[: blank.start()].decode("latin-1").split("\n")[1:]:
            name, _, value = line.partition(":")
            self.headers[name.lower()] = value.strip()
        self._is_persistent = status_line[1] != b"0" and "close" not in self.headers.get("connection", "").lower()
        self._buffer = self._buffer[blank.end() :]

    def _receive(self) -> None:
        received = self._socket.recv(READ_BYTES)
        self._buffer += received
        if not received:
            self.has_ended = True
            self._is_persistent = False
            self._is_broken = self.is_chunked

    def _take(self, chunks_max: int = READ_BYTES) -> bytes:
        """Take the body's bytes out of the buffer."""
        if self.has_ended:
            return b""
        if self.is_chunked:
            return self._take_chunks(chunks_max)
        piece = self._buffer[: self.bytes_left]
        self._buffer = self._buffer[len(piece) :]
        if self.bytes_left is not None:
            self.bytes_left -= len(piece)
            self.has_ended = not self.bytes_left
        return piece

    def _take_chunks(self, chunks_max: int) -> bytes:
        buffer = self._buffer
        chunks: list[bytes] = []
        offset = 0
        while offset < len(buffer) and len(chunks) < chunks_max and not self.has_ended:
            if not self._chunk_bytes_left:
                start = _CHUNK_START.match(buffer, offset)
                if start is None:
                    has_whole_line = buffer.find(b"\n", offset + len(b"\r\n")) >= 0
                    self._is_broken = has_whole_line or len(buffer) - offset > HEAD_BYTES_MAX
                    self.has_ended = self._is_broken
                    break
                offset = start.end()
                self._chunk_bytes_left = int(start[1], 16)
                self.has_ended = not self._chunk_bytes_left
            chunk = buffer[offset : offset + self._chunk_bytes_left]
            chunks.append(chunk)
            offset += len(chunk)
            self._chunk_bytes_left -= len(chunk)
        self._buffer = buffer[offset:]
        return b"".join(chunks)
