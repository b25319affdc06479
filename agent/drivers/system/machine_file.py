"""The file in the state folder that says on which machine the folder was last used."""

import logging
from collections.abc import Collection
from functools import partial
from pathlib import Path
from typing import Annotated

from agent.drivers.system.state_files import read_owner, read_state_file, replace_file
from agent.foundation.errors import Corruption
from agent.foundation.frozen_struct import Struct
from agent.wire.messagepack_codec import Range, pack, unpack

MOVES_MAX = 255
"""The number of moves must fit into one byte of a site's mark."""

_log = logging.getLogger("atoll.daemon")


class LastMachine(Struct):
    """The file's content."""

    addresses: tuple[str, ...] = ()
    """The MAC addresses of the machine's network cards."""
    moves: Annotated[int, Range(0, MOVES_MAX)] = 0
    """How often the folder has turned up on another machine."""

    def is_other(self, addresses: Collection[str]) -> bool:
        """Whether a machine with these addresses is another one; False if that cannot be told."""
        return bool(self.addresses and addresses) and set(addresses).isdisjoint(self.addresses)


def read_last_machine(path: Path) -> LastMachine:
    """Read the file. The result has no addresses if it is missing, and is another machine if it is damaged."""
    try:
        return read_state_file(path, partial(unpack, LastMachine), "the site writes it anew") or LastMachine()
    except Corruption as error:
        _log.error("the state directory may be a copy: %s", error)
        return LastMachine(("unknown",))


def write_last_machine(path: Path, machine: LastMachine) -> None:
    """Replace the file.

    Raises:
        OSError: it cannot be written.
    """
    replace_file(path, pack(machine), owner=read_owner(path.parent))
