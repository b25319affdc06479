"""Encrypts to public keys of ``age``, and decrypts with their secret keys, through the library pyrage.

The library copies one whole stream to another. It runs in a thread at the end of a pipe, so that callers can write and
read piece by piece, and no plain byte reaches a disk.
"""

import atexit
import os
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from threading import Thread
from typing import BinaryIO, Final, Self

import pyrage

from agent.foundation.errors import AtollError, Corruption, StoreFault, UsageError

STOP_S: Final = 5.0
"""A thread whose output is closed ends at once, unless it waits for input from a pipe."""


class WrongKey(UsageError):
    """A file does not open with the given key."""


class BackupKey:
    """The secret keys in a file like those of ``age-keygen``."""

    def __init__(self, text: str, source: str) -> None:
        """Raises ``UsageError``, which names ``source`` and never repeats the text."""
        lines = [line for line in map(str.strip, text.splitlines()) if line and not line.startswith("#")]
        try:
            self.identities = [pyrage.x25519.Identity.from_str(line) for line in lines]
        except pyrage.IdentityError:
            self.identities = []
        if not self.identities:
            raise UsageError(
                f"{source} is not a key for backups",
                why="such a file has only comments and complete lines that begin with AGE-SECRET-KEY-1",
                mend="name the file that `atoll backups key` or age-keygen has written",
            )

    @classmethod
    def generate(cls) -> Self:
        """Make a new key."""
        return cls(str(pyrage.x25519.Identity.generate()), "the new key")

    @property
    def recipient(self) -> str:
        """The first public key."""
        return str(self.identities[0].to_public())

    def format_file(self) -> str:
        """Return the secret text of the key's file."""
        return "".join(f"# public key: {identity.to_public()}\n{identity}\n" for identity in self.identities)


def is_recipient(text: str) -> bool:
    """Whether this is a public key with a correct checksum."""
    try:
        pyrage.x25519.Recipient.from_str(text)
    except pyrage.RecipientError:
        return False
    return True


@contextmanager
def encrypting_to(file: BinaryIO, recipients: Sequence[str]) -> Iterator[BinaryIO]:
    """Encrypt what the block writes. Read the file back afterwards: the library ignores a failure of its last write."""
    keys = [pyrage.x25519.Recipient.from_str(recipient) for recipient in recipients]
    source, plain = _open_pipe()

    def encrypt() -> None:
        with source:
            pyrage.encrypt_io(source, file, keys)

    with ThreadPoolExecutor(1) as thread:
        encryption = thread.submit(encrypt)
        with suppress(BrokenPipeError), plain:  # the thread knows why it has stopped reading
            yield plain
        try:
            encryption.result()
        except pyrage.EncryptError as error:
            raise StoreFault("the encrypted file cannot be written", why=str(error), mend="check the disk") from None


class KeyDecryptedReader:
    """Decrypts a file of ``encrypting_to``, or of ``age --recipient``. The file may be a pipe."""

    def __init__(self, file: BinaryIO, key: BackupKey) -> None:
        self._plain, sink = _open_pipe()
        self._failure: AtollError | None = Corruption(
            f"{file.name} is damaged", why="it was cut or changed, or cannot be read", mend="use another copy of it"
        )
        self._thread = Thread(target=self._decrypt, args=(file, sink, key), daemon=True)
        self._thread.start()
        atexit.register(self.close)  # Python must not end while the library runs

    def _decrypt(self, file: BinaryIO, sink: BinaryIO, key: BackupKey) -> None:
        with suppress(OSError, ValueError), sink:  # the failure stands unless the library reaches the end
            try:
                pyrage.decrypt_io(file, sink, key.identities)
                self._failure = None
            except pyrage.DecryptError as error:
                self._failure = WrongKey(
                    f"{file.name} does not open with this key",
                    why=str(error),
                    mend="give the key for one of the site's backups.recipients at that time;"
                    " a file of `atoll backup` needs its passphrase instead",
                )

    def read(self, size: int) -> bytes:
        """Return at most ``size`` bytes; none at the end.

        Raises:
            UsageError: it is no such file, or the key is another.
            Corruption: the file was cut or changed.
        """
        data = self._plain.read(size)
        if len(data) < size and self._failure is not None:
            raise self._failure
        return data

    def close(self) -> None:
        """Stop decrypting. The file stays the caller's to close."""
        atexit.unregister(self.close)
        self._plain.close()
        self._thread.join(STOP_S)


def _open_pipe() -> tuple[BinaryIO, BinaryIO]:
    reading, writing = os.pipe()
    return os.fdopen(reading, "rb"), os.fdopen(writing, "wb")
