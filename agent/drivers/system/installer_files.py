"""The installation that this program runs from, and the files with which the agent talks to its installer."""

import os
from pathlib import Path

from agent.foundation.errors import AtollError
from agent.wire.installer_messages import REASON_CHARS_MAX, InstallerOrder, Journal
from agent.wire.messagepack_codec import pack, unpack

JOURNAL = "upgrade.journal"
VERSIONS = "versions"
PROVEN = "proven"
"""Link to the version that the installer runs from.

Only the Debian package makes it; container images have no installer.
"""
ORDER = "order"
HEALTH = "health"
ROOT_CERTIFICATE = "root.pem"
"""Beside the settings: the root certificate in a file that the agent cannot change."""


def folder_of_orders(runtime_dir: Path) -> Path:
    """The folder that ``systemd/atoll-upgrade.path`` watches."""
    return runtime_dir / "upgrade"


def why_fixed(prefix: Path) -> str:
    """Return why the program in this Python environment cannot be replaced by another version; empty if it can."""
    versions = prefix.parent
    if versions.name == VERSIONS and versions.with_name(PROVEN).is_symlink():
        return ""
    return "it was not installed from the Debian package"


def read_journal(prefix: Path) -> Journal:
    """Read what has become of the last order, from beside the versions; an empty journal if there was none."""
    try:
        return unpack(Journal, (prefix.parent.parent / JOURNAL).read_bytes())
    except (OSError, AtollError):
        return Journal()


class OrderFiles:
    """What the agent writes for the installer."""

    def __init__(self, runtime_dir: Path) -> None:
        self._orders = folder_of_orders(runtime_dir)

    def order(self, order: InstallerOrder) -> None:
        """Give the installer an order."""
        self._write(ORDER, pack(order))

    def report_health(self, attempt: bytes, why: str) -> None:
        """Tell the installer whether the site is healthy with the version of this attempt.

        ``why``: why it is not healthy yet; empty if it is.
        """
        self._write(HEALTH, f"{attempt.hex()} {why[:REASON_CHARS_MAX]}".encode())

    def _write(self, name: str, data: bytes) -> None:
        self._orders.mkdir(mode=0o700, exist_ok=True)
        fresh = self._orders / f".{name}"
        fresh.unlink(missing_ok=True)
        with os.fdopen(os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(data)
        fresh.rename(self._orders / name)
