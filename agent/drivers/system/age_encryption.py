"""Encrypts a file with a passphrase in the format of ``age``, so that other programs open it, too.

A header holds the file's key, encrypted with a key that scrypt derives from the passphrase. The content follows in
pieces of 64 KiB (ChaCha20-Poly1305). Each is authenticated with its number and whether it is the last one, so a file
that was cut, changed or put together anew does not open.

pyrage (see ``age_keys``) takes a passphrase only with the whole content in memory, which a backup with samples exceeds.

Source: github.com/C2SP/C2SP, age.md ("The scrypt recipient type", "Payload").
"""

import hashlib
import hmac
import os
import re
from base64 import b64decode, b64encode
from typing import BinaryIO, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from agent.foundation.errors import Corruption, UsageError

WORK: Final = 17
"""Base-two logarithm of scrypt's N: 128 MiB and half a second, as OWASP recommends for passwords."""
WORK_MAX: Final = 20
"""A file with a higher one would take more than 1 GiB of memory to open."""
PIECE_BYTES: Final = 64 << 10

_TAG_BYTES: Final = 16
_KEY_BYTES: Final = 16
_VERSION: Final = b"age-encryption.org/v1\n"
_16_BYTES: Final = rb"[A-Za-z0-9+/]{21}[AQgw]"
"""In Base64 without padding; the last letter has unused bits, which must be zero."""
_32_BYTES: Final = rb"[A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]"
_HEADER: Final = re.compile(
    rb"(%s-> scrypt (%s) ([1-9][0-9]?)\n(%s)\n---) (%s)\n" % (re.escape(_VERSION), _16_BYTES, _32_BYTES, _32_BYTES)
)
_HEADER_LINES: Final = 4
_LINE_BYTES_MAX: Final = 64


class EncryptedWriter:
    """Encrypts what is written to it. ``close`` writes the last piece, without which the file does not open."""

    def __init__(self, file: BinaryIO, passphrase: str) -> None:
        """Write the header to ``file``, which stays the caller's to close."""
        salt, key, nonce = (os.urandom(_KEY_BYTES) for _ in range(3))
        wrapped = ChaCha20Poly1305(_wrap_key(passphrase, salt, WORK)).encrypt(bytes(12), key, None)
        header = b"%s-> scrypt %s %d\n%s\n---" % (_VERSION, _encoded(salt), WORK, _encoded(wrapped))
        file.write(b"%s %s\n%s" % (header, _encoded(_mac(key, header)), nonce))
        self._file = file
        self._cipher = ChaCha20Poly1305(_derived(key, nonce, b"payload"))
        self._waiting = bytearray()
        self._count = 0

    def write(self, data: bytes) -> int:
        """Encrypt ``data``; some of it may wait for ``close``."""
        self._waiting += data
        while len(self._waiting) > PIECE_BYTES:  # not for the last one, which is marked
            self._write_piece(bytes(self._waiting[:PIECE_BYTES]), is_last=False)
            del self._waiting[:PIECE_BYTES]
        return len(data)

    def close(self) -> None:
        """Write the last piece."""
        self._write_piece(bytes(self._waiting), is_last=True)

    def _write_piece(self, piece: bytes, *, is_last: bool) -> None:
        self._file.write(self._cipher.encrypt(_nonce(self._count, is_last=is_last), piece, None))
        self._count += 1


class DecryptedReader:
    """Decrypts a file of ``EncryptedWriter``, or of ``age --passphrase``."""

    def __init__(self, file: BinaryIO, passphrase: str) -> None:
        """Read the header of ``file``, which must be at its start.

        Raises:
            UsageError: it is no such file, or the passphrase is wrong.
            Corruption: its header was changed.
        """
        self._file = file
        # By lines and not by ``seek``, so that the file may be a pipe.
        lines = (file.readline(_LINE_BYTES_MAX) for _ in range(_HEADER_LINES))
        beginning = b"".join(lines)
        refuse_encrypted_to_key(file, beginning)
        header = _HEADER.fullmatch(beginning)
        if header is None or int(header[3]) > WORK_MAX:
            raise UsageError(
                f"{file.name} is not a file that a passphrase opens",
                why="it does not begin with the header of such a file",
                mend="name a file of atoll backup, copied whole and as binary data",
            )
        wrap_key = _wrap_key(passphrase, _decoded(header[2]), int(header[3]))
        try:
            key = ChaCha20Poly1305(wrap_key).decrypt(bytes(12), _decoded(header[4]), None)
        except InvalidTag:
            raise UsageError(f"{file.name} does not open", why="the passphrase is wrong", mend="try it again") from None
        if not hmac.compare_digest(_mac(key, header[1]), _decoded(header[5])):
            raise self._damaged("its header was changed")
        self._cipher = ChaCha20Poly1305(_derived(key, file.read(_KEY_BYTES), b"payload"))
        self._count = 0
        self._next = file.read(PIECE_BYTES + _TAG_BYTES)
        self._is_over = False
        self._plain = b""

    def read(self, size: int) -> bytes:
        """Return at most ``size`` bytes; none at the end.

        Raises:
            Corruption: the file was cut or changed.
        """
        if not self._plain and not self._is_over:
            self._plain = self._read_piece()
        data, self._plain = self._plain[:size], self._plain[size:]
        return data

    def _read_piece(self) -> bytes:
        piece, self._next = self._next, self._file.read(PIECE_BYTES + _TAG_BYTES)
        self._is_over = not self._next
        try:
            plain = self._cipher.decrypt(_nonce(self._count, is_last=self._is_over), piece, None)
        except InvalidTag:
            raise self._damaged("its end is missing, or was changed" if self._is_over else "it was changed") from None
        self._count += 1
        return plain

    def _damaged(self, why: str) -> Corruption:
        return Corruption(f"{self._file.name} is damaged", why=why, mend="use another copy of it")


def refuse_encrypted_to_key(file: BinaryIO, beginning: bytes) -> None:
    """Raise ``UsageError`` if the first bytes of ``file`` show that no passphrase opens it."""
    if beginning.startswith(_VERSION + b"-> X25519 "):
        raise UsageError(
            f"{file.name} is encrypted to a key, and no passphrase opens it",
            why="it may be a scheduled backup, which lacks the site's keys",
            mend="bring the site back with `atoll recover --backup-key KEY --from FILE`",
        )


def _wrap_key(passphrase: str, salt: bytes, work: int) -> bytes:
    return hashlib.scrypt(
        passphrase.encode(),
        salt=b"age-encryption.org/v1/scrypt" + salt,
        n=1 << work,
        r=8,
        p=1,
        maxmem=(1 << work) * 1024 + (1 << 20),
        dklen=32,
    )


def _derived(key: bytes, salt: bytes, use: bytes) -> bytes:
    return HKDF(SHA256(), 32, salt, use).derive(key)


def _mac(key: bytes, header: bytes) -> bytes:
    return hmac.digest(_derived(key, b"", b"header"), header, "sha256")


def _nonce(count: int, *, is_last: bool) -> bytes:
    return count.to_bytes(11, "big") + bytes((is_last,))


def _encoded(data: bytes) -> bytes:
    return b64encode(data).rstrip(b"=")


def _decoded(text: bytes) -> bytes:
    return b64decode(text + b"=" * (-len(text) % 4))
