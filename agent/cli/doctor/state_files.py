"""Finds damaged files in the state folder, with the agent's own readers."""

import sqlite3
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

from agent.cli.doctor.findings import Finding, fine, guarded, not_measured
from agent.config.admitted_sites import read_admitted
from agent.config.settings import SiteSettings
from agent.config.stored_documents import read_state
from agent.daemon.core.last_run import read_last_run
from agent.daemon.core.restrictions_copy import read_copy
from agent.drivers.database import deferred_audit_entries, usage_store
from agent.drivers.database.sqlite_files import (
    StoreFormat,
    check_pages,
    damaged_path,
    is_emptied,
    is_empty,
    open_existing,
)
from agent.drivers.datasets.labelled_residency import MARKS, REWRITE, read_marks
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.installer_files import load_journal
from agent.drivers.system.tensor_memory import list_memories, read_memory
from agent.drivers.telemetry.recent_log import read_log_origins
from agent.features.erasure.drivers.erasure_order_store import order_store_path
from agent.features.learning.drivers import sample_store
from agent.features.learning.drivers.erasure_journal import read_journal
from agent.features.learning.drivers.erasure_record import ErasureRecord
from agent.features.learning.drivers.open_erasures import OpenErasures
from agent.features.streams.drivers import outbox, totals_store
from agent.features.streams.settings.drawn_shapes import read_drawings
from agent.foundation.errors import Busy, Corruption
from agent.foundation.magic_numbers import SQLITE
from agent.wire.internal.collected_data import LABELLED

CHECK = "state files"
READING_S_MAX = 2.0
"""For one store. Its writer waits meanwhile, and gives up after ``LOCK_WAIT_S``."""


def find_damage(settings: SiteSettings) -> Iterator[Finding]:
    """Yield a problem for each damaged file, and advice for each store that was set aside."""
    for read in _list_readers(settings):
        finding = guarded(CHECK, partial(_try_reader, read))
        if not (finding.ok and finding.is_measured):
            yield finding
    orders = order_store_path(settings.state_dir)
    for pattern in (
        settings.totals_path,
        settings.usage_path,
        settings.history_path,
        orders,
        settings.streams_dir / "*",
    ):
        for path in sorted(pattern.parent.glob(damaged_path(pattern).name)):
            evidence = f"a damaged store was quarantined as {path}"
            yield Finding(CHECK, ok=True, evidence=evidence, mend="check this disk (dmesg), then delete that file")


def _try_reader(read: Callable[[], object]) -> Finding:
    try:
        read()
    except Busy as error:
        return not_measured(f"{error.what}: {error.why}")
    return fine("")


def _list_readers(settings: SiteSettings) -> Iterator[Callable[[], object]]:
    yield OpenErasures(settings.state_dir).read
    yield partial(read_journal, settings.state_dir)
    yield partial(_check_store, order_store_path(settings.state_dir))
    yield partial(read_copy, settings.state_dir)
    yield partial(read_last_run, settings.state_dir)
    yield partial(read_state, settings)
    yield partial(read_admitted, settings.identity_dir)
    yield partial(read_drawings, settings.identity_dir)
    yield partial(read_log_origins, settings.recent_log)
    yield partial(load_journal, Path(sys.prefix).parent.parent)
    for file in sorted(settings.identity_dir.glob(f"{deferred_audit_entries.PREFIX}*")):
        yield partial(deferred_audit_entries.read_deferred, file)
    for file in list_memories(settings.tensors_dir):
        yield partial(read_memory, file)
    yield partial(_check_store, settings.totals_path, totals_store.FORMAT)
    yield partial(_check_store, settings.usage_path, usage_store.FORMAT)
    for path in (settings.history_path, settings.inbox_path, settings.streams_dir / outbox.FILE_NAME):
        yield partial(_check_store, path)
    for folder in sorted(settings.samples_dir.glob("*/")):
        yield ErasureRecord(settings.samples_dir, folder.name).check
        yield partial(_check_marks, folder)
        for path in (folder / sample_store.FILE_NAME, *folder.glob(f"*/{sample_store.FILE_NAME}")):
            yield partial(_check_samples, path)


def _check_marks(folder: Path) -> None:
    if read_marks(folder / LABELLED) is None:
        raise Corruption(f"{folder / MARKS} is empty", why="jobs get no samples until they are checked", mend=REWRITE)


def _check_samples(path: Path) -> None:
    mend = f"stop the agent, delete {path.parent}, and start the agent"
    if path.parent.name == sample_store.WAITING:
        mend += "; the requests that wait for feedback are lost"
    else:
        mend = f"if a backup has the samples, use atoll recover; otherwise they are lost: {mend}"
    if sample_store.has_lost_content(path.parent):
        raise Corruption(f"{path} is damaged", why="it is empty", mend=mend)
    _check_header(path, mend)
    _check_pages(path, sample_store.FORMAT, mend)


def _check_store(path: Path, form: StoreFormat | None = None) -> None:
    """Without ``form``, read only the first bytes."""
    mend = "stop the agent, delete the file, and start the agent; docs/operate/recover.md says what is lost"
    if is_emptied(path):
        raise Corruption(f"{path} is damaged", why="it is empty", mend=mend)
    _check_header(path, mend)
    if form is not None:
        _check_pages(path, form, mend)


def _check_pages(path: Path, form: StoreFormat, mend: str) -> None:
    if not path.exists():
        return
    end_at = monotonic_s() + READING_S_MAX
    try:
        with closing(open_existing(path, form, timeout_s=READING_S_MAX)) as database:
            database.set_progress_handler(lambda: monotonic_s() > end_at, 10_000)
            check_pages(database)
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if form.is_damage(error):
            raise Corruption(f"{path} is damaged", why="it is cut off, or a page is broken", mend=mend) from None
        raise Busy(f"{path} was not read to the end in {READING_S_MAX:g} s", why=str(error)) from None


def _check_header(path: Path, mend: str) -> None:
    if not path.exists() or is_empty(path):
        return
    with path.open("rb") as file:
        if file.read(len(SQLITE)) != SQLITE:
            raise Corruption(f"{path} is damaged", why="it is not an SQLite file", mend=mend)
