"""The file in the state folder that says on which machine the folder was last used."""

from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from agent.foundation.errors import Malformed
from agent.wire.messagepack_codec import Range, pack, unpack

MOVES_MAX = 255
"""The number of moves must fit into one byte of a site's mark."""


@dataclass(frozen=True, slots=True)
class LastMachine:
    """The file's content."""

    addresses: tuple[str, ...] = ()
    """The MAC addresses of the machine's network cards."""
    moves: Annotated[int, Range(0, MOVES_MAX)] = 0
    """How often the folder has turned up on another machine."""

    def is_other(self, addresses: Collection[str]) -> bool:
        """Whether a machine with these addresses is another one; False if that cannot be told."""
        return bool(self.addresses and addresses) and set(addresses).isdisjoint(self.addresses)


def read_last_machine(path: Path) -> LastMachine:
    """Read the file; the result has no addresses if the file is missing or damaged."""
    try:
        return unpack(LastMachine, path.read_bytes())
    except (OSError, Malformed):
        return LastMachine()


def write_last_machine(path: Path, machine: LastMachine) -> None:
    """Replace the file.

    Raises:
        OSError: it cannot be written.
    """
    fresh = path.with_name(f"{path.name}.new")
    fresh.write_bytes(pack(machine))
    fresh.rename(path)
