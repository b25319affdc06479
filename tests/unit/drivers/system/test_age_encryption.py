"""Encrypted files: what opens them, and what is noticed."""

import io
from base64 import b64decode
from pathlib import Path

import pytest

from agent.drivers.system import age_encryption
from agent.drivers.system.age_encryption import PIECE_BYTES, DecryptedReader, EncryptedWriter
from agent.foundation.errors import AtollError, Corruption, UsageError

MADE_BY_AGE = b64decode(
    "YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IHNjcnlwdCBDRi9KOUJqRDZtNlFDMHkrbE9nekVnIDE4CkFteHRZZnl2M2kz"
    "VTVSOXpLRDFUMk5hRk0rUDFWdG9qdmtScXpQdGF6eTQKLS0tIFUxbnExNU1DSUIyV2pLRFJZYnFGc1pXK215Q3hkMWY1"
    "UjUvZjhrL1NyYXcKiH3LZUbgb3UC7q5pZWu5OKLxIn+ysaqsKs84/oLNtgY5Ij6cskYiDnjmC1g="
)
"""``age --passphrase`` 1.1.1 (Debian) of the text below."""


class Named(io.BytesIO):
    name = "backup"


def encrypted(data: bytes) -> bytes:
    file = Named()
    writer = EncryptedWriter(file, "correct horse")
    for at in range(0, len(data), 50_000):
        writer.write(data[at : at + 50_000])
    writer.close()
    return file.getvalue()


def decrypted(data: bytes, passphrase: str = "correct horse") -> bytes:
    reader = DecryptedReader(Named(data), passphrase)
    return b"".join(iter(lambda: reader.read(40_000), b""))


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(age_encryption, "WORK", 4)


@pytest.mark.slow
def test_a_file_of_the_age_program_opens() -> None:
    assert decrypted(MADE_BY_AGE) == b"made by age\n"


@pytest.mark.parametrize("size", [0, 1, PIECE_BYTES, PIECE_BYTES + 1, 3 * PIECE_BYTES])
def test_content_of_any_length_comes_back(size: int) -> None:
    data = bytes(range(251)) * (size // 251 + 1)
    assert decrypted(encrypted(data[:size])) == data[:size]


def test_a_wrong_passphrase_is_named() -> None:
    with pytest.raises(UsageError, match="the passphrase is wrong"):
        decrypted(encrypted(b"secret"), "correct hors")


def test_a_file_that_was_cut_anywhere_is_named() -> None:
    whole = encrypted(bytes(2 * PIECE_BYTES + 100))
    start = len(whole) - (2 * PIECE_BYTES + 100 + 3 * 16)
    piece = PIECE_BYTES + 16
    for end in (start, start + 10, start + piece, start + piece + 9, start + 2 * piece, len(whole) - 1):
        with pytest.raises(Corruption, match="its end is missing"):
            decrypted(whole[:end])
    with pytest.raises(UsageError, match="not a file that a passphrase opens"):
        decrypted(whole[:100])


def test_a_changed_byte_is_noticed_wherever_it_is() -> None:
    whole = encrypted(bytes(PIECE_BYTES + 100))
    for at in (*range(0, 200, 7), 60_000, len(whole) - 1):
        changed = bytearray(whole)
        changed[at] ^= 1
        with pytest.raises(AtollError):
            decrypted(bytes(changed))


def test_a_file_that_would_take_all_memory_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "greedy"
    path.write_bytes(MADE_BY_AGE.replace(b" 18\n", b" 40\n"))
    with path.open("rb") as file, pytest.raises(UsageError, match="greedy"):
        DecryptedReader(file, "correct horse")
