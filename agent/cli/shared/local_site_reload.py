"""Brings the user's ``settings.toml`` into the file that a running site of ``atoll serve`` reads."""

import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from agent.cli.shared.local_site_folder import LocalSiteFolder
from agent.cli.shared.local_site_settings import Sections, merge, read_lasting_settings, replace_config

CHOSEN_AT_START: Final = {
    "listen": (
        *("grpc_port", "metrics_port", "mesh_host", "mesh_port", "data_port"),
        *("http_certificate", "http_key", "plain_http"),
    ),
    "discovery": ("mdns",),
}
"""These keep their values unless the user names others. Their defaults would open the site to the network."""
FIXED_AT_START: Final = {"listen": ("http_host", "http_port"), "site": ("state_dir", "runtime_dir")}
"""The running ``atoll serve`` relies on these, and its options may have overridden them."""


def refresh_running_settings(config: Path) -> list[str]:
    """Rewrite ``config`` if it belongs to such a site, and return the user's keys that wait for its next start.

    Raises:
        ConfigError: the user's settings are wrong; nothing has changed.
    """
    folder = LocalSiteFolder(config.parent)
    if config != folder.config or not (config.exists() and folder.running_lock.exists()):
        return []
    from agent.drivers.system.file_locks import FileLock  # noqa: PLC0415 - it imports only on Linux

    with FileLock(folder.change_lock):
        running, lasting = tomllib.loads(config.read_text(encoding="utf-8")), read_lasting_settings(folder)
        fixed = _select(running, FIXED_AT_START)
        replace_config(folder, merge(_select(running, CHOSEN_AT_START), lasting, fixed))
    wanted = _select(lasting, FIXED_AT_START)["listen"]
    return [f"listen.{key}" for key, value in wanted.items() if value != fixed["listen"].get(key)]


def _select(sections: Sections, keys: Mapping[str, tuple[str, ...]]) -> Sections:
    return {
        name: {key: value for key, value in sections.get(name, {}).items() if key in wanted}
        for name, wanted in keys.items()
    }
