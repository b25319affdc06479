"""What a site stores about its own sealed note: the secret that opens it, and how far its witnesses have got."""

import hashlib
import hmac
import logging
import os
from pathlib import Path
from typing import Annotated, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from agent.drivers.system import keystore
from agent.drivers.system.state_files import read_state_file, replace_file
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import Corruption, Malformed
from agent.foundation.frozen_struct import Struct
from agent.foundation.state_entries import StateFile
from agent.wire.membership_records import Counter
from agent.wire.messagepack_codec import AtMost, pack, unpack
from agent.wire.witness_record_messages import Witnesses, WitnessRecord

SECRET_FILE: Final = "note.secret"  # noqa: S105 - a file's name
"""In the identity folder: the secret, followed by its SHA-256."""
STATE_KEY: Final = "note_state"
"""The ``meta`` row with the ``WitnessRecordState``."""
AWAITED_KEY: Final = "note_awaited"
"""The ``meta`` row of a site that waits for its witnesses: the Unix time up to which its database is complete."""
_SECRET_BYTES: Final = 32
_NONCE_BYTES: Final = 12

_log = logging.getLogger("atoll.witnesses")


class WitnessRecordState(Struct):
    """The last note that witnesses have acknowledged."""

    address: Annotated[bytes, AtMost(32)] = b""
    version: Counter = 0
    witnesses: Witnesses = ()
    """Where a restored site will look, so one of them must get the next note."""
    kept: Annotated[bytes, AtMost(32)] = b""
    """The digest of the last parts that enough witnesses have had."""


class WitnessRecordKey:
    """Seals and opens the notes of one site, under all identities that it has had."""

    def __init__(self, secret: bytes) -> None:
        """The ``address`` names the notes at witnesses, and reveals nothing of the key."""
        self.address = hmac.digest(secret, b"address", "sha256")
        self._cipher = ChaCha20Poly1305(hmac.digest(secret, b"key", "sha256"))

    def seal(self, note: WitnessRecord) -> bytes:
        """Encrypt and authenticate a note."""
        nonce = os.urandom(_NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, pack(note), None)

    def open(self, sealed: bytes) -> WitnessRecord | None:
        """Return None for a note that is damaged or forged."""
        try:
            return unpack(WitnessRecord, self._cipher.decrypt(sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:], None))
        except (InvalidTag, ValueError, Malformed):
            return None


class LocalWitnessRecord:
    """The note in the state folder, which a restore on the same machine finds even without witnesses."""

    def __init__(self, state_dir: Path, key: WitnessRecordKey) -> None:
        """The methods block."""
        self._path = state_dir / StateFile.SEALED_NOTE
        self._key = key

    def read(self) -> WitnessRecord | None:
        """Return None if there is none, or if it is damaged or another site's."""
        try:
            sealed = read_state_file(self._path, bytes, "")
        except Corruption as error:
            _log.warning("%s", error)
            return None
        note = None if sealed is None else self._key.open(sealed)
        if sealed is not None and note is None:
            _log.warning("%s is damaged or another site's, so only witnesses know what was revoked", self._path)
        return note

    def write(self, note: WitnessRecord) -> None:
        """A full disk must not keep the note from the witnesses, so an error is only logged."""
        try:
            replace_file(self._path, self._key.seal(note))
        except OSError as error:
            _log.error("the second copy of revocations, erasures and budgets cannot be written: %s", error)


def load_note_key(keys: keystore.SiteKeys) -> WitnessRecordKey:
    """Read the secret, or derive it from the site's key and store it. Blocks."""
    secret = _read_secret(keys.directory)
    if secret is None:
        secret = _derive_secret(keys.site_private)
        try:
            _write_secret(keys.directory, secret)
        except OSError as error:  # a full disk must not keep the site from starting
            _log.error("%s cannot be written, so backups lack it until the next start: %s", SECRET_FILE, error)
    return WitnessRecordKey(secret)


def ensure_note_secret(identity_dir: Path) -> bool:
    """Store the secret in a folder that is about to lose its site key; return False if it has neither. Blocks."""
    if _read_secret(identity_dir) is not None:
        return True
    if (site_key := keystore.find_site_key(identity_dir)) is None:
        return False
    _write_secret(identity_dir, _derive_secret(site_key))
    return True


def await_witnesses(complete_until_s: float) -> Put:
    """Return the row that makes a site ask its witnesses before it serves."""
    return Put("meta", {"key": AWAITED_KEY, "value": complete_until_s})


def _derive_secret(site_key: Ed25519PrivateKey) -> bytes:
    """The first secret follows from the key, so that a backup from before the file existed leads to it too."""
    return hmac.digest(site_key.private_bytes_raw(), b"atoll sealed note", "sha256")


def _read_secret(identity_dir: Path) -> bytes | None:
    path = identity_dir / SECRET_FILE
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        _log.error("%s cannot be read: %s", path, error)
        return None
    secret, checksum = content[:_SECRET_BYTES], content[_SECRET_BYTES:]
    if hashlib.sha256(secret).digest() != checksum:
        _log.error("%s is damaged and is made anew; make a new backup", path)
        return None
    return secret


def _write_secret(identity_dir: Path, secret: bytes) -> None:
    keystore.keep_beside_keys(identity_dir, SECRET_FILE, secret + hashlib.sha256(secret).digest())
