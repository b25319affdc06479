"""The installation that this program runs from, and the files with which the agent talks to its installer."""

from functools import partial
from pathlib import Path

from agent.drivers.system.state_files import read_state_file, replace_file
from agent.foundation.errors import Corruption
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
        return load_journal(prefix.parent.parent)
    except Corruption:  # the installer and ``atoll doctor`` report it
        return Journal()


def load_journal(root: Path) -> Journal:
    """Read the journal in the folder of all versions, or raise ``Corruption``."""
    mend = "delete it; to go back to the former version, install its package"
    return read_state_file(root / JOURNAL, partial(unpack, Journal), mend) or Journal()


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
        replace_file(self._orders / name, data, is_durable=False)  # a reboot empties the runtime folder
