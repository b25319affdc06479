"""Writes numbers as an event file of TensorBoard, whose own writer would bring a web server to every site.

Source: tensorflow ``core/lib/io/record_writer.h``, ``core/util/event.proto`` and ``core/framework/summary.proto``.
"""

import struct
from collections.abc import Iterable, Iterator, Mapping

_CASTAGNOLI = 0x82F63B78
_MASK_DELTA = 0xA282EAD8
_FLOAT32_MAX = 3.4e38


def event_file(steps: Iterable[tuple[int, float, Mapping[str, float]]]) -> Iterator[bytes]:
    """Yield the file's records; ``steps``: the number of each, its Unix time, and its values by name."""
    for at, (step, unix_s, values) in enumerate(steps):
        when = struct.pack("<Bd", 1 << 3 | 1, unix_s)
        if not at:
            yield _record(when + _field(3, b"brain.Event:2"))
        summary = b"".join(
            _field(1, _field(1, name.encode()) + struct.pack("<Bf", 2 << 3 | 5, value))
            for name, value in values.items()
            if abs(value) < _FLOAT32_MAX
        )
        yield _record(when + _varint(2 << 3) + _varint(step) + _field(5, summary))


def _field(number: int, content: bytes) -> bytes:
    return _varint(number << 3 | 2) + _varint(len(content)) + content


def _varint(number: int) -> bytes:
    low, high = number & 0x7F, number >> 7
    return bytes([low | 0x80]) + _varint(high) if high else bytes([low])


def _record(event: bytes) -> bytes:
    length = struct.pack("<Q", len(event))
    return length + _masked_crc(length) + event + _masked_crc(event)


def _shifted(crc: int) -> int:
    for _ in range(8):
        crc = crc >> 1 ^ _CASTAGNOLI * (crc & 1)
    return crc


_TABLE = [_shifted(byte) for byte in range(256)]


def _masked_crc(data: bytes) -> bytes:
    crc = 0xFFFFFFFF
    for byte in data:
        crc = _TABLE[(crc ^ byte) & 0xFF] ^ crc >> 8
    crc ^= 0xFFFFFFFF
    return struct.pack("<I", (crc >> 15 | crc << 17) + _MASK_DELTA & 0xFFFFFFFF)
