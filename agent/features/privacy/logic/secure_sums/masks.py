"""Masks from seeds, and rows of whole numbers of any width that can be masked and added.

A row is one large integer in which each number is a signed digit. A sum of rows is then the row of the sums, if these
fit into their widths, and a mask over the whole row hides every bit of it.
"""

from collections.abc import Iterable, Sequence
from enum import IntEnum

from cryptography.hazmat.primitives.ciphers import Cipher, CipherContext, algorithms, modes

from agent.logic.training.masking_messages import Mask


class Stream(IntEnum):
    """What a key stream is for; one seed gives an independent stream for each."""

    WORDS = 0
    FIGURES = 1
    WIDE = 2
    SHARING = 3


def key_stream(seed: bytes, stream: Stream) -> CipherContext:
    """Return AES-256 in counter mode, to encrypt zeros with."""
    return Cipher(algorithms.AES(seed), modes.CTR(stream.to_bytes(8) + bytes(8))).encryptor()


def masked(row: bytes, masks: Iterable[Mask], stream: Stream) -> bytes:
    """Return ``row`` with these masks. The same masks and stream must never be used for another row."""
    total, zeros = int.from_bytes(row, "little"), bytes(len(row))
    for mask in masks if row else ():
        term = int.from_bytes(key_stream(mask.seed, stream).update(zeros), "little")
        total += term if mask.is_added else -term
    return _row(total, len(row))


def added(first: bytes, second: bytes) -> bytes:
    """Return the sum of two rows of one length."""
    assert len(first) == len(second), "the caller has refused other lengths"
    return _row(int.from_bytes(first, "little") + int.from_bytes(second, "little"), len(first))


def row_of(numbers: Iterable[int], widths: Sequence[int]) -> bytes:
    """Return the row in which each number takes so many bytes.

    Raises:
        OverflowError: a number does not fit. That the sum of all sites' numbers fits is up to the caller.
    """
    digits = b"".join(
        (number + (1 << 8 * width - 1)).to_bytes(width, "little") for number, width in zip(numbers, widths, strict=True)
    )
    return _row(int.from_bytes(digits, "little") - _middles(widths), len(digits))


def numbers_of(row: bytes, widths: Sequence[int]) -> list[int]:
    """Return the numbers of a row without masks; the inverse of ``row_of``."""
    assert len(row) == sum(widths), "the caller has refused other lengths"
    digits, at, numbers = _row(int.from_bytes(row, "little") + _middles(widths), len(row)), 0, []
    for width in widths:
        numbers.append(int.from_bytes(digits[at : at + width], "little") - (1 << 8 * width - 1))
        at += width
    return numbers


def _middles(widths: Sequence[int]) -> int:
    """Return the row whose addition makes all digits positive, so that none borrows from the next."""
    middle = {width: bytes(width - 1) + b"\x80" for width in set(widths)}
    return int.from_bytes(b"".join(map(middle.__getitem__, widths)), "little")


def _row(total: int, size: int) -> bytes:
    return (total & (1 << 8 * size) - 1).to_bytes(size, "little")
