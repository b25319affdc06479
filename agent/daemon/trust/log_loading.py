"""Loads the trust log from the database, even a damaged one.

No revocation may get lost silently. The entries saved when the cluster was founded or joined are
added to those in the table. If rows may be missing, the site reports it until a member has
confirmed that nothing is.
"""

import logging

from agent.daemon.core.startup_state_loading import BOOT_EPOCH
from agent.drivers.database.sqlite_utils_light_import import Database
from agent.drivers.database.store import Store
from agent.drivers.system.keystore import SiteKeys
from agent.foundation.database_write_requests import Put
from agent.logic.identity.trust_log import TrustLog
from agent.logic.site.mesh.state_sync import TRUST_DOUBTED

_log = logging.getLogger("atoll.trust")


async def open_trust(store: Store, keys: SiteKeys) -> TrustLog:
    """Load all valid entries and store those that lack a row; ``trouble`` says whether some may be missing.

    Call it before the boot epoch is raised, which clears the report of a damaged database.
    """

    def stored(database: Database) -> tuple[list[tuple[int, bytes]], dict[str, str]]:
        rows = [(int(row["height"]), bytes(row["entry"])) for row in database["trust"].rows]
        query = "SELECT key, value FROM meta WHERE key IN (?, ?)"
        found = database.query(query, [BOOT_EPOCH, TRUST_DOUBTED])
        return rows, {str(row["key"]): str(row["value"]) for row in found}

    rows, meta = await store.read(stored)
    log = TrustLog.salvaged(keys.cluster, rows, keys.trust)
    doubts = [log.trouble, meta.get(TRUST_DOUBTED, "")]
    if store.findings:
        doubts.append("the database was damaged and is older than what was committed")
    if not rows and BOOT_EPOCH in meta:
        doubts.append("the table was empty although this site has run before")
    log.trouble = next((doubt for doubt in doubts if doubt), "")
    writes = [*log.unwritten()]
    if log.trouble:
        _log.warning(
            "the trust log may be older than it was: %s; %d entries are kept, and every revocation"
            " that still proves itself; members are asked for the rest",
            log.trouble,
            len(log.entries()),
        )
        writes.append(Put("meta", {"key": TRUST_DOUBTED, "value": log.trouble}))
    await store.commit(writes)
    return log
