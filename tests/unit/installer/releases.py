"""A cluster's keys, a machine with a version of the agent, and signed versions for it."""

import io
import os
import platform
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

from agent.drivers.system import keystore
from agent.drivers.system.release_archive import PackedFile, write_archive
from agent.logic.distribution.manifest import build, digest_of, encode
from agent.logic.identity.document_signing import sign_document
from agent.wire.catalog_documents import Build, Release, Rollout, Stamp
from agent.wire.installer_messages import InstallerOrder
from agent.wire.limits import CHUNK_BYTES

PASSPHRASE = "correct horse battery"


class Releases:
    """What an admin signs."""

    def __init__(self, folder: Path) -> None:
        self.founded = keystore.found_cluster(
            folder / "identity",
            name="one",
            region="r",
            tier="edge",
            jurisdiction="DE",
            roles=(),
            passphrase=PASSPHRASE,
            now=datetime.now(UTC),
        )
        self.admin = keystore.load_admin(self.founded.admin_key)
        self.root = self.founded.keys.root
        self.trust = self.founded.keys.trust
        self.ms = 1000

    def order(self, release: Release, manifest: bytes = b"", failure: str = "") -> InstallerOrder:
        self.ms += 1
        document = sign_document(self.admin, Stamp(self.ms, 0), release)
        return InstallerOrder(document, self.trust, manifest, failure)


def package(version: str, program: bytes = b"#!/bin/sh\n") -> bytes:
    target = io.BytesIO()
    entry = PackedFile("bin/atoll", 0o755, 7)
    write_archive(
        target, [(entry, io.BytesIO(program)), (PackedFile("VERSION", 0o644, 7), io.BytesIO(version.encode()))]
    )
    return target.getvalue()


def release(version: str, data: bytes = b"", **changes: object) -> tuple[Release, bytes]:
    """A release for this machine, and the manifest of its package."""
    chunks = [data[at : at + CHUNK_BYTES] for at in range(0, len(data), CHUNK_BYTES)]
    manifest = encode(build(chunks))
    builds = (Build(platform.machine(), digest_of(manifest), len(data)),)
    rollout = Rollout(attempt=int.from_bytes(os.urandom(6), "big"), observe_s=60.0)
    found = Release("release", "atoll", version, builds, (), rollout)
    return replace(found, **changes), manifest  # type: ignore[arg-type]
