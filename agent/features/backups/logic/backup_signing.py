"""Signs and verifies the descriptions of scheduled backups.

Anybody can encrypt a file to the operator's public key, so only this signature shows that a site has made a backup.
The certificate may have expired or been revoked since, as those of lost sites have.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from agent.features.backups.logic.answers import BackupRow
from agent.foundation.errors import Refused
from agent.logic.identity.certificates import Identity, is_signed_with, read_passport
from agent.wire.backup_messages import DESCRIPTION_BYTES_MAX, BackupDescription, SignedBackup
from agent.wire.membership_records import CertificateChain
from agent.wire.messagepack_codec import pack, unpack

_PURPOSE: Final = b"atoll backup description 1\0"


@dataclass(frozen=True, slots=True)
class Backup:
    """A description whose signature is verified, and the site that has signed it."""

    description: BackupDescription
    identity: Identity
    signed: SignedBackup

    @property
    def digest(self) -> bytes:
        """Identifies the backup."""
        return self.description.digest

    def row(self) -> BackupRow:
        """Describe it for the admin API."""
        description = self.description
        return BackupRow(
            id=description.digest.hex(),
            name=self.identity.claims.name,
            site=self.identity.site.hex(),
            made_at=description.made_at,
            began_at=description.began_at,
            bytes=description.size_bytes,
            datasets=[samples.dataset for samples in description.samples],
        )


def sign_backup(
    description: BackupDescription, sign: Callable[[bytes], bytes], passport: CertificateChain
) -> SignedBackup:
    """Sign with the key that ``passport`` certifies."""
    body = pack(description)
    return SignedBackup(body, sign(_PURPOSE + body), passport)


def verify_backup(signed: SignedBackup, root_der: bytes) -> Backup:
    """Check that a site of this cluster has signed the description; raises ``Refused`` or ``Malformed``."""
    identity = read_passport(signed.passport, root_der)
    if not is_signed_with(identity.public_key, signed.signature, _PURPOSE + signed.body):
        raise Refused(f"the backup is not signed by {identity.claims.name}")
    return Backup(unpack(BackupDescription, signed.body, DESCRIPTION_BYTES_MAX), identity, signed)


def select_own(backups: Sequence[Backup], identity: Identity) -> list[Backup]:
    """Return the backups of ``identity``, of those with one of its names, and of all that any of these replace."""
    sites = {identity.site, *identity.claims.replaces}
    sites.update(backup.identity.site for backup in backups if backup.identity.claims.name in identity.claims.names)
    while True:
        own = [backup for backup in backups if backup.identity.site in sites]
        former = {site for backup in own for site in backup.identity.claims.replaces}
        if former <= sites:
            return own
        sites |= former
