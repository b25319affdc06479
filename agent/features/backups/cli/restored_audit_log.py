"""Continues the audit log of a backup with the later entries of the site that it replaces."""

import shutil
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from agent.config.settings import SiteSettings
from agent.drivers.database.audit_log import JOURNALED
from agent.drivers.database.deferred_audit_entries import PREFIX
from agent.drivers.database.sqlite_files import open_copy
from agent.drivers.system import keystore
from agent.foundation.errors import AtollError, Corruption
from agent.foundation.ids import SiteId
from agent.logic.audit.gaps import GAPS_KEY
from agent.logic.audit.hash_chain import head_of


def keep_audit_log(staged: Path, settings: SiteSettings, site: SiteId) -> bool:
    """Give an unpacked backup this machine's log, with the entries that wait for it; False if that is not possible."""
    if not copy_later_entries(staged / settings.store_path.name, settings, site):
        return False
    for pattern in (settings.audit_journal.name, f"{settings.identity_dir.name}/{PREFIX}*"):
        for file in staged.glob(pattern):  # the log has got these since, or they still wait here
            file.unlink()
        for file in settings.state_dir.glob(pattern):
            shutil.copy(file, staged / file.relative_to(settings.state_dir))
    return True


def copy_later_entries(staged_database: Path, settings: SiteSettings, site: SiteId) -> bool:
    """Return False, and change nothing, if this machine's log is missing, unreadable or another one."""
    former = settings.store_path.absolute()
    try:
        with closing(open_copy(staged_database)) as database, database:
            database.row_factory = sqlite3.Row
            database.execute("attach ? as former", (f"{former.as_uri()}?mode=ro",))
            ends = (
                database.execute("select * from main.audit order by sequence desc limit 1").fetchone(),
                database.execute("select * from former.audit order by sequence desc limit 1").fetchone(),
            )
            head, _ = (head_of(row and dict(row)) for row in ends)  # no site starts with a damaged last entry
            (first,) = database.execute("select coalesce(min(sequence), 1) from former.audit").fetchone()
            if first > head.sequence:  # no entry is in both
                is_same_log = _is_site(settings, site)
            else:
                query = "select 1 from former.audit where sequence = ? and hash = ?"
                is_same_log = bool(database.execute(query, (head.sequence, head.hash)).fetchall())
            if is_same_log:
                database.execute("begin")
                database.execute("delete from main.audit where sequence < ?", (first,))
                query = "insert into main.audit select * from former.audit where sequence > ?"
                database.execute(query, (head.sequence,))
                database.execute("delete from main.meta where key = ?", (GAPS_KEY,))
                query = "replace into main.meta select * from former.meta where key in (?, ?)"
                database.execute(query, (JOURNALED, GAPS_KEY))
            return is_same_log
    except (sqlite3.Error, Corruption):
        return False
    finally:
        Path(f"{former}-shm").unlink(missing_ok=True)  # which a reader leaves behind


def _is_site(settings: SiteSettings, site: SiteId) -> bool:
    with suppress(AtollError):
        return keystore.load(settings.identity_dir).site == site
    return False
