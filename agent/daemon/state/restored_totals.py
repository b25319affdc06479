"""Joins a backup's totals of streams with those on this machine, which may be newer, damaged, or begun anew."""

from pathlib import Path

from agent.drivers.database.sqlite_files import damaged_path, remove_logs
from agent.drivers.database.totals_store import DamagedTotals, existing_totals
from agent.drivers.system.state_files import move_into_place
from agent.foundation.errors import StoreFault


def restore_totals(staged: Path, path: Path) -> str:
    """Return what has become of the totals in ``staged``, for the operator; empty if the backup has none."""
    if not staged.exists():
        return ""
    outcome = "those of the backup are back"
    if path.exists():
        try:
            if not _set_aside_if_damaged(path):
                with existing_totals(path) as store, existing_totals(staged) as backup:
                    store.add_earlier(backup)
                return "this machine keeps its own, and has those of the backup for the time before"
        except StoreFault as error:  # the site itself can still be restored
            return f"those of the backup are NOT all back, so keep it: {error.why}"
        outcome += f"; this machine's were damaged, and are in {damaged_path(path)}"
    remove_logs(path)
    move_into_place(staged, path)
    return outcome


def _set_aside_if_damaged(path: Path) -> bool:
    with existing_totals(path) as store:
        try:
            store.check()
        except DamagedTotals:
            store.set_aside()
            return True
    return False
