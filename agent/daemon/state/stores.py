"""Lists the stores of this program, and finds data in a state folder that none of them looks after."""

from collections.abc import Iterable
from functools import cache
from operator import attrgetter
from pathlib import Path
from typing import Final

from agent.config.settings import SiteSettings
from agent.daemon.state.store_interface import BackedUpStore, DatasetStore, StateStore
from agent.drivers.system.feature_registry import load_all
from agent.foundation.errors import Refused
from agent.foundation.state_entries import StateFile, StateFolder

BACKED_UP: Final = (StateFile.TOTALS, StateFile.USAGE)
"""The entries that a backup must have, whichever features the program has."""
RESTORED: Final = (*BACKED_UP, StateFolder.SAMPLES)
"""The entries of a backup that only a feature can bring back."""
RESTRICTED: Final = (*BACKED_UP, StateFolder.STREAMS, StateFolder.SAMPLES, StateFolder.BACKUPS)
"""The entries that may have data with a residency."""


@cache
def list_stores() -> tuple[StateStore, ...]:
    """Return all stores, by position."""
    declared = load_all(attrgetter("state"))
    return tuple(sorted((store for stores in declared for store in stores), key=attrgetter("position")))


def list_backed_up_stores() -> list[BackedUpStore]:
    """Return the stores that every backup has, by position."""
    return [store for store in list_stores() if isinstance(store, BackedUpStore)]


def get_dataset_store() -> DatasetStore:
    """Return the store of samples, or an empty one. ``require_readable`` tells whether that passes over data."""
    return next((store for store in list_stores() if isinstance(store, DatasetStore)), DatasetStore())


def list_excepted_datasets(settings: SiteSettings) -> tuple[str, ...]:
    """Return the data sets that the fleet's erasures leave out."""
    return tuple(name for store in list_stores() for name in store.list_excepted_datasets(settings))


def find_unreadable(folder: Path, entries: Iterable[str]) -> list[Path]:
    """Return those of these entries that a program with more features has filled."""
    known = {store.entry for store in list_stores()}
    paths = (folder / entry for entry in entries if entry not in known)
    return [path for path in paths if path.is_file() or any(path.glob("*"))]


def require_readable(folder: Path, entries: Iterable[str], mend: str) -> None:
    """Refuse an operation that would pass over data."""
    if unreadable := find_unreadable(folder, entries):
        names = ", ".join(path.name for path in unreadable)
        raise Refused(f"{names} in {folder} cannot be read", why="this program lacks the feature for it", mend=mend)
