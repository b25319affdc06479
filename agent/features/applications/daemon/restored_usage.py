"""Joins a backup's usage with that on this machine, which may be newer, damaged, or begun anew."""

from contextlib import closing
from pathlib import Path

from agent.features.applications.drivers.usage_store import DamagedUsage, UsageStore
from agent.foundation.errors import StoreFault


def restore_usage(staged: Path, path: Path) -> str:
    """Return what has become of the usage in ``staged``, for the operator; empty if the backup has none."""
    if not staged.exists():
        return ""
    with closing(UsageStore(path)) as store, closing(UsageStore(staged)) as backup:
        try:
            _set_aside_if_damaged(store)
            store.merge_store(backup)
        except StoreFault as error:  # the site itself can still be restored
            return f"that of the backup is NOT all back, so keep it: {error.why}"
    return "that of the backup is back; later usage counts too, if this machine or another site has it"


def _set_aside_if_damaged(store: UsageStore) -> None:
    try:
        store.check()
    except DamagedUsage:
        store.set_aside()
