"""Who may train on a shared dataset."""

from collections.abc import Sequence
from typing import Final

from agent.cli.shared.output import abridged
from agent.foundation.errors import UsageError
from agent.wire.documents.publisher import Publisher
from agent.wire.documents.shared_dataset import EVERY_READER, READERS_MAX, SharedDataset

NAMES_SHOWN_MAX: Final = 10


def choose_readers(
    given: tuple[str, ...] | None, earlier: SharedDataset | None, pusher: Publisher | None
) -> tuple[str, ...]:
    """Return the names of ``--readers``, or else of the ``earlier`` version, with a pusher who is no admin."""
    inherited = earlier.readers if earlier else None
    readers = {*(given or inherited or ()), *([pusher.owner] if pusher else [])}
    if len(readers) > READERS_MAX:
        raise UsageError(f"{len(readers):,} readers are named", why=f"the limit is {READERS_MAX:,}", mend="name fewer")
    return tuple(sorted(readers))


def name_readers(readers: Sequence[str], shown_max: int = READERS_MAX) -> str:
    """Say who may train on it."""
    if EVERY_READER in readers:
        return "whoever may submit jobs"
    return "only the admins" + (f" and {abridged(readers, shown_max)}" if readers else "")


def describe_readers(readers: tuple[str, ...]) -> str:
    """As ``name_readers``, in a sentence for the one who pushes it."""
    hint = "" if EVERY_READER in readers else "; --readers names others"
    return f"{name_readers(readers, NAMES_SHOWN_MAX)} can read it{hint}"
