"""Asks a gRPC client to send its next calls over a new connection, while the library still accepts calls on this one.

The library sends HTTP/2's GOAWAY frame only once it is stopping. From then on it cancels every call that no handler has
taken yet, also those that the client has sent before it could know (github.com/grpc/grpc/issues/41785). So the gateway
puts a GOAWAY of its own among the library's frames, and stops the library after the clients have left.

Source: RFC 9113, sections 3.4, 4.1, 4.3 and 6.8.
"""

from typing import Final

_HEAD_BYTES: Final = 9
_HEADERS, _GOAWAY, _CONTINUATION = 1, 7, 9
_END_HEADERS: Final = 4
GOAWAY: Final = bytes.fromhex("000008 07 00 00000000  7fffffff 00000000")
"""Names the highest stream and no error: every call that is on its way will be answered."""


class GoawayInserter:
    """Follows the frames that the server sends on one connection."""

    def __init__(self) -> None:
        self.is_wanted = False
        self.is_sent = False
        """Whether a GOAWAY was sent, here or by the library. A later GOAWAY must not name a higher stream."""
        self._head = b""
        self._payload_left = 0
        self._may_follow = False
        """Whether a GOAWAY may come next: not before the server's SETTINGS, and not within a block of headers."""

    def pass_on(self, data: bytes) -> bytes:
        """Return the server's next bytes, if any; a GOAWAY that is wanted is put at the first possible place."""
        at = 0
        while not self.is_sent:
            skipped = min(self._payload_left, len(data) - at)
            self._payload_left -= skipped
            at += skipped
            if self.is_wanted and self._may_follow and not (self._head or self._payload_left):
                self.is_sent = True
                return data[:at] + GOAWAY + data[at:]
            part = data[at : at + _HEAD_BYTES - len(self._head)]
            self._head += part
            at += len(part)
            if len(self._head) < _HEAD_BYTES:
                break
            head, self._head = self._head, b""
            self._payload_left, kind, flags = int.from_bytes(head[:3]), head[3], head[4]
            self._may_follow = kind not in (_HEADERS, _CONTINUATION) or bool(flags & _END_HEADERS)
            self.is_sent = kind == _GOAWAY
        return data
