"""Remembers which site each name in ``[remote_access]`` has meant.

Otherwise, renaming a hub would end the consent of all shops, and only a visit to each could give it again.
"""

import json
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

from agent.drivers.system.keystore import keep_beside_keys

FILE_NAME: Final = "admitted_sites.json"


def admits(folder: Path, consented: Collection[str], site_id: str, name: str, taken: Collection[str]) -> bool:
    """Whether a site has a consented name, or was admitted under one that is not ``taken`` by another site now."""
    known: dict[str, str] = {}
    with suppress(OSError, ValueError, TypeError):  # then only present names count
        known = dict(json.loads((folder / FILE_NAME).read_bytes()))
    if name not in consented:
        return any(known.get(former) == site_id and former not in taken for former in consented)
    if known.get(name) != site_id:
        kept = {former: known[former] for former in consented if former in known}
        with suppress(OSError):  # the next question tries again
            keep_beside_keys(folder, FILE_NAME, json.dumps(kept | {name: site_id}).encode())
    return True
