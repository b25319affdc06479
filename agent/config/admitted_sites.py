"""Remembers which site each name in ``[remote_access]`` has meant.

Otherwise, renaming a hub would end the consent of all shops, and only a visit to each could give it again.
"""

import json
import logging
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

from agent.drivers.system.keystore import keep_beside_keys
from agent.drivers.system.state_files import read_state_file, require_type
from agent.foundation.errors import Corruption

FILE_NAME: Final = "admitted_sites.json"

_log = logging.getLogger("atoll.daemon")


def read_admitted(folder: Path) -> dict[str, str]:
    """Return the id of the site that each name has meant, or raise ``Corruption``."""
    mend = "delete it, and write the present names of renamed sites into [remote_access]"
    return read_state_file(folder / FILE_NAME, _decode, mend) or {}


def _decode(content: bytes) -> dict[str, str]:
    return {name: require_type(site_id, str) for name, site_id in json.loads(content).items()}


def admits(folder: Path, consented: Collection[str], site_id: str, name: str, taken: Collection[str]) -> bool:
    """Whether a site has a consented name, or was admitted under one that is not ``taken`` by another site now."""
    known: dict[str, str] = {}
    try:
        known = read_admitted(folder)
    except Corruption as error:
        _log.error("only the present names of sites count for remote access: %s", error)
    if name not in consented:
        return any(known.get(former) == site_id and former not in taken for former in consented)
    if known.get(name) != site_id:
        kept = {former: known[former] for former in consented if former in known}
        with suppress(OSError):  # the next question tries again
            keep_beside_keys(folder, FILE_NAME, json.dumps(kept | {name: site_id}).encode())
    return True
