"""The names of all that an agent or a command puts directly into a site's state folder.

After a run as root, exactly these are given back to the agent's user, since the operator may keep other files there. A
test therefore refuses a path in that folder whose name is not from here.
"""

import re
from enum import StrEnum


class StateFile(StrEnum):
    """Each may have companions with a further ending, such as ``atoll.db-wal`` and ``recent.log.1``."""

    AUDIT_JOURNAL = "audit.journal"
    DATABASE = "atoll.db"
    DRAINED = "drained"
    HISTORY = "history.db"
    LAST_FAILURE = "last_failure.json"
    LAST_RUN = "last-run.json"
    MACHINE = "machine"
    OPEN_ERASURES = "open-erasures.json"
    PROXY_PASSWORD = "proxy.password"  # noqa: S105 - its name
    RECENT_LOG = "recent.log"
    RESTRICTIONS = "restrictions"
    SEALED_NOTE = "sealed-note"
    SHUT_OUT = "shut-out"
    TOTALS = "totals.db"
    USAGE = "usage.db"


class StateFolder(StrEnum):
    """Everything below these is the agent's."""

    AUDIT_ARCHIVE = "audit-archive"
    BACKUPS = "backups"
    BLOBS = "blobs"
    CACHE_OWNERS = "cache-owners"
    DEPLOY = "deploy"
    ENGINES = "engines"
    ENROLLING = "enrolling"
    ERASURES = "erasures"
    FOUNDING = "identity.founding"
    IDENTITY = "identity"
    JOBS = "jobs"
    MODEL_LOGS = "model-logs"
    PACKAGES = "packages"
    RECOVERING = "recovering"
    REPLACED = "replaced-"
    """A number follows."""
    RESTORING = "restoring"
    REVOKED_CODE = "revoked-code"
    RUNTIME = "run"
    SAMPLES = "samples"
    STREAMS = "streams"
    TENSOR_MEANINGS = "tensor-meanings"


def is_state_entry(name: str) -> bool:
    """Whether a file or folder of this name in the state folder is the agent's."""
    if name in {*StateFile, *StateFolder} or re.fullmatch(rf"{StateFolder.REPLACED}\d+", name):
        return True
    # A name without an ending is too common: ``machine.txt`` may be the operator's.
    return any(name.startswith(file) for file in StateFile if "." in file)
