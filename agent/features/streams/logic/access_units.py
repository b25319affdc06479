"""Joins the payloads of RTP packets into access units, the coded pictures of H.264 and H.265.

A picture ends where the next one begins, but waiting for that delays each frame by the camera's frame period. The
marker bit of RTP tells the end at once. Some cameras set it wrongly, so it counts only while it has been right.
Timestamps are not used, because they jump. Only the first bytes of each NAL unit are read.

Sources: RFC 6184, 5.1; RFC 7798, 4.1; ITU-T H.264, 7.4.1.2.3; ITU-T H.265, 7.4.2.4.4.
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

PICTURE_BYTES_MAX: Final = 8 << 20
"""Several times a key frame of a camera with 4K."""
MARKERS_CHECKED: Final = 3
"""Pictures that must have ended at a marker before markers are trusted."""
_UNIT: Final = re.compile(b"\0\0\1(?=(..)(.?))", re.DOTALL)
_RECOVERY_POINT: Final = b"\6\6"
"""An H.264 message that decoding may start here, from cameras that send no IDR pictures."""


class _Types(NamedTuple):
    slices: range
    keys: tuple[int, ...]
    prefixes: tuple[int, ...]
    """Types of units that come before a picture's first slice."""


_H264: Final = _Types(range(1, 6), (5, 7), (6, 7, 8, 9))
_H265: Final = _Types(range(32), tuple(range(16, 22)), (32, 33, 34, 35, 39))


class AccessUnit(NamedTuple):
    """A coded picture."""

    data: bytes
    """Empty if a part of it was lost."""
    is_key: bool


class AccessUnits:
    """Collects the picture that is arriving."""

    def __init__(self, codec: str) -> None:
        self._is_h264 = codec == "h264"
        self._types = _H264 if self._is_h264 else _H265
        self._data = bytearray()
        self._has_slice = self._is_key = self._is_damaged = self._was_marked = self._has_wrong_markers = False
        self._right_markers = 0

    def add(self, payload: bytes, *, is_marked: bool, follows_loss: bool) -> Iterator[AccessUnit]:
        """Take a packet's payload, with start codes before its NAL units; yield the pictures that it completes."""
        self._is_damaged |= follows_loss
        start = 0
        for found in _UNIT.finditer(payload):
            kind = found[1][0] & 31 if self._is_h264 else found[1][0] >> 1 & 63
            is_slice = kind in self._types.slices
            is_first_slice = is_slice and (found[1][1:] if self._is_h264 else found[2]) >= b"\x80"
            if self._has_slice and (is_first_slice or kind in self._types.prefixes):
                self._data += payload[start : found.start()]
                start = found.start()
                self._right_markers += self._was_marked
                yield self._take()
            elif is_slice and not is_first_slice:
                self._has_wrong_markers |= self._was_marked and not follows_loss
                self._is_damaged |= not self._has_slice
            self._has_slice |= is_slice
            self._is_key |= kind in self._types.keys or (self._is_h264 and found[1] == _RECOVERY_POINT)
            self._was_marked = False
        self._has_wrong_markers |= self._was_marked and not follows_loss  # a NAL unit goes on after the marker
        self._data += payload[start:]
        if len(self._data) > PICTURE_BYTES_MAX:
            self._data.clear()
            self._is_damaged = True
        self._was_marked = is_marked and self._has_slice
        if self._was_marked and self._right_markers >= MARKERS_CHECKED and not self._has_wrong_markers:
            yield self._take()

    def _take(self) -> AccessUnit:
        unit = AccessUnit(b"" if self._is_damaged else bytes(self._data), self._is_key)
        self._data.clear()
        self._has_slice = self._is_key = self._is_damaged = False
        return unit
