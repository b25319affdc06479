"""Finds NaN and infinity in a safetensors file of any size, without numpy.

Such a number has all bits of its exponent set. These lie in its last two bytes, because the file is little-endian.
"""

from pathlib import Path
from typing import Final

from agent.drivers.model_files.safetensors_files import read_header
from agent.logic.training.safetensors_header import TYPE_BYTES

CHUNK_BYTES: Final = 1 << 20
"""It stays in the CPU's cache, and holds whole numbers of each type."""


def _make_table(mask: int) -> bytes:
    """Return the table that translates a byte to 1 if it has all bits of ``mask``, and else to 0."""
    return bytes(byte & mask == mask for byte in range(256))


_EXPONENT_MASKS: Final = {"F64": (0x7F, 0xF0), "F32": (0x7F, 0x80), "BF16": (0x7F, 0x80), "F16": (0x7C, 0x00)}
"""The exponent's bits in the last byte, and in the one before it."""
_TABLES: Final = {dtype: tuple(map(_make_table, masks)) for dtype, masks in _EXPONENT_MASKS.items()}


def find_nonfinite_tensor(path: Path) -> str | None:
    """Return the name of a tensor with NaN or infinity; None if there is none. Raises as ``read_header``."""
    with path.open("rb") as file:
        for name, tensor in read_header(path).tensors.items():
            if tensor.dtype not in _TABLES:
                continue
            file.seek(tensor.start)
            for start in range(tensor.start, tensor.end, CHUNK_BYTES):
                if _has_nonfinite(file.read(min(CHUNK_BYTES, tensor.end - start)), tensor.dtype):
                    return name
    return None


def _has_nonfinite(numbers: bytes, dtype: str) -> bool:
    width, (last_table, second_table) = TYPE_BYTES[dtype], _TABLES[dtype]
    last = numbers[width - 1 :: width].translate(last_table)
    if 1 not in last:
        return False
    second = numbers[width - 2 :: width].translate(second_table)
    return bool(int.from_bytes(last) & int.from_bytes(second))
