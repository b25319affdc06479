"""Keeps the gossip keys of a recovered site's former identities.

An erasure that was ordered while the site's disk was dead is sealed to such a key. Scheduled backups leave out
``gossip.key``, so a site that consents to erasures keeps its present key here too.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from agent.drivers.system.keystore import keep_beside_keys
from agent.logic.identity.claims import REPLACES_MAX

FILE_NAME: Final = "former-gossip-keys"
_KEY_BYTES: Final = 32


def read_former_keys(identity_dir: Path) -> list[X25519PrivateKey]:
    """Return them, the latest first. A damaged key opens nothing, so the site then asks others for the secret."""
    content = b""
    with suppress(OSError):
        content = (identity_dir / FILE_NAME).read_bytes()[: REPLACES_MAX * _KEY_BYTES]
    ends = range(_KEY_BYTES, len(content) + 1, _KEY_BYTES)
    return [X25519PrivateKey.from_private_bytes(content[end - _KEY_BYTES : end]) for end in ends]


def keep_former_key(identity_dir: Path, key: X25519PrivateKey) -> None:
    """Add a key durably."""
    kept = [former.private_bytes_raw() for former in read_former_keys(identity_dir)]
    if key.private_bytes_raw() not in kept:
        keep_beside_keys(identity_dir, FILE_NAME, b"".join([key.private_bytes_raw(), *kept][:REPLACES_MAX]))
