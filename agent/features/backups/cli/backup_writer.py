"""The process in which the agent writes a scheduled backup. It reads a ``BackupOrder``, and prints a ``BackupWritten``.

Compressing would slow the control process, and samples must not pass through it.
"""

import os
import sys
from collections.abc import Sequence
from pathlib import Path

from agent.cli.shared.client import AdminClient
from agent.config.read import load
from agent.daemon.state.store_interface import Label
from agent.drivers.system.age_keys import BackupKey
from agent.features.backups.cli.backup import Contents, list_identity_files, write_site
from agent.features.backups.logic.backup_order import BackupOrder, BackupWritten
from agent.foundation.errors import AtollError, ConfigError
from agent.foundation.ids import Digest
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.residency_matching import is_within

NICENESS = 10
"""Requests come first."""


def write_ordered(order: BackupOrder) -> BackupWritten:
    """Write the backup, and read it back with a key that is made for this and then forgotten."""
    config = Path(order.config)
    try:
        settings = load(config)
    except ConfigError:  # its text may quote the file, and other sites can read why a backup has failed
        raise ConfigError(f"{config} has an error", mend="`atoll reload` shows it") from None
    if settings.state_dir != Path(order.state_dir):
        raise ConfigError(f"{config} names another state_dir than the agent uses", mend="restart the agent")
    has_labelled_usage = False

    def is_kept(labels: Sequence[Label]) -> bool:
        nonlocal has_labelled_usage
        is_allowed = all(is_within(place, label, order.groups) for place in order.places for label in labels)
        has_labelled_usage |= is_allowed and bool(labels)
        return is_allowed

    files = [path for path in list_identity_files(settings) if not _is_secret(path, settings.identity_dir)]
    blobs = [*map(Digest, order.blobs)]
    contents = Contents(config, files, order.datasets, is_kept, blobs, order.has_only_copies, order.audit_bytes_max)
    client = AdminClient(Path(order.socket))
    about = write_site(Path(order.file), settings, client, contents, BackupKey.generate(), order.recipients)
    return BackupWritten(
        about["made_at"],
        has_labelled_usage,
        about["has_files"],
        len(about["damaged_files"]),
        about["audit_files_left_out"],
    )


def _is_secret(path: Path, identity_dir: Path) -> bool:
    """A recovered site gets new keys. The content decides, because operators leave copies under any name."""
    if path.is_relative_to(identity_dir / "operator"):
        return True
    content = path.read_bytes().replace(b"\0", b"")  # an editor may have saved a key as UTF-16
    return b"PRIVATE KEY-----" in content or b"AGE-SECRET-KEY-1" in content


def main() -> None:
    """End with the reason as the last line of standard error if there is no backup."""
    os.nice(NICENESS)
    try:
        sys.stdout.buffer.write(pack(write_ordered(unpack(BackupOrder, sys.stdin.buffer.read()))))
    except AtollError as error:
        sys.exit(" ".join(str(error).split()))


if __name__ == "__main__":
    main()
