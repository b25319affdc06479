"""Sites with real certificates that sign backups of any content."""

import os
from datetime import UTC, datetime
from hashlib import sha256

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.features.backups.logic.backup_signing import Backup, sign_backup
from agent.logic.identity.certificates import cluster_id, issue_site, make_issuer, make_root, read_passport
from agent.logic.identity.claims import Claims
from agent.wire.backup_messages import BackupDescription
from agent.wire.membership_records import CertificateChain

LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC)
ROOT_KEY = make_root(os.urandom, LONG_AGO)
ROOT = ROOT_KEY.certificate


class SigningSite:
    def __init__(self, name, *, replaces=(), key=None, place="DE", root=ROOT_KEY):
        self.key = key or Ed25519PrivateKey.generate()
        issuer = make_issuer(root, os.urandom, LONG_AGO)
        former = tuple(site.id for site in replaces)
        claims = Claims(cluster_id(root.certificate), name, "north", "edge", place, (), bytes(32), former)
        self.passport = CertificateChain(
            (issue_site(issuer, self.key.public_key(), claims, LONG_AGO), issuer.certificate)
        )
        self.identity = read_passport(self.passport, root.certificate)
        self.id = self.identity.site

    def describe(self, content, made_at=1.0, places=()):
        description = BackupDescription(sha256(content).digest(), len(content), made_at, 1.0, bytes(32), places=places)
        return Backup(description, self.identity, sign_backup(description, self.key.sign, self.passport))

    def store(self, folder, made_at):
        content = os.urandom(100)
        backup = self.describe(content, made_at)
        folder.append(backup, 0, content)
        return folder.complete(backup)
