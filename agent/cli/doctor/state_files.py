"""Finds damaged files in the state folder, with the agent's own readers."""

import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from agent.cli.doctor.findings import Finding, fine, guarded, not_measured
from agent.config.admitted_sites import read_admitted
from agent.config.settings import SiteSettings
from agent.config.stored_documents import read_state
from agent.daemon.core.last_run import read_last_run
from agent.daemon.core.restrictions_copy import read_copy
from agent.daemon.state.stores import list_stores
from agent.drivers.database import deferred_audit_entries
from agent.drivers.system.installer_files import load_journal
from agent.drivers.system.tensor_meaning_files import list_memories, read_memory
from agent.drivers.telemetry.recent_log import read_log_origins
from agent.foundation.errors import Busy

CHECK = "state files"


def find_damage(settings: SiteSettings) -> Iterator[Finding]:
    """Yield a problem for each damaged file, and advice for each store that was set aside."""
    for read in _list_readers(settings):
        finding = guarded(CHECK, partial(_try_reader, read))
        if not (finding.ok and finding.is_measured):
            yield finding
    for store in list_stores():
        for path in store.list_quarantined(settings):
            evidence = f"a damaged store was quarantined as {path}"
            yield Finding(CHECK, ok=True, evidence=evidence, mend="check this disk (dmesg), then delete that file")


def _try_reader(read: Callable[[], object]) -> Finding:
    try:
        read()
    except Busy as error:
        return not_measured(f"{error.what}: {error.why}")
    return fine("")


def _list_readers(settings: SiteSettings) -> Iterator[Callable[[], object]]:
    yield partial(read_copy, settings.state_dir)
    yield partial(read_last_run, settings.state_dir)
    yield partial(read_state, settings)
    yield partial(read_admitted, settings.identity_dir)
    yield partial(read_log_origins, settings.recent_log)
    yield partial(load_journal, Path(sys.prefix).parent.parent)
    for file in sorted(settings.identity_dir.glob(f"{deferred_audit_entries.PREFIX}*")):
        yield partial(deferred_audit_entries.read_deferred, file)
    for file in list_memories(settings.tensors_dir):
        yield partial(read_memory, file)
    for store in list_stores():
        yield from store.list_checks(settings)
