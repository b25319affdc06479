"""Who may train on a dataset that is being pushed."""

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


def describe_readers(readers: tuple[str, ...]) -> str:
    """Say who may train on it."""
    if EVERY_READER in readers:
        return "whoever may submit jobs can read it"
    others = f" and {abridged(readers, NAMES_SHOWN_MAX)}" if readers else ""
    return f"only the admins{others} can read it; --readers names others"
