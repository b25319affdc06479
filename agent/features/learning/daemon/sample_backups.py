"""Puts the samples of data sets that collect into a backup, and brings them back."""

import os
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryFile
from typing import BinaryIO

from agent.config.settings import SiteSettings
from agent.drivers.system.clock import wall_s
from agent.drivers.system.directory_fsync_and_listing import synced
from agent.features.learning.drivers.erasure_journal import Journal, read_journal
from agent.features.learning.drivers.erasure_record import ErasureRecord
from agent.features.learning.drivers.sample_store import (
    BACKUPS,
    BEGUN_EMPTY,
    ERA,
    FILE_NAME,
    FORMAT,
    RESTORED,
    TERMS,
    SampleStore,
    copy_database,
    datasets_in,
    read_fact,
)
from agent.foundation.errors import Corruption, StoreFault
from agent.logic.bundles.column_kinds import column_name

_ADDED = "added backups"
"""The fact with a fingerprint of each backup that the store has taken. Restoring one again changes nothing."""


def sample_parts(settings: SiteSettings, dataset: str) -> Iterator[tuple[str, BinaryIO]]:
    """See ``DatasetStore.open_copies``. The site may be running."""
    folder = settings.samples_dir / dataset
    prefix = folder.relative_to(settings.state_dir)
    # The copy has no name, so a killed command leaves nothing that `atoll dataset forget` would miss.
    with TemporaryFile(dir=folder) as copy:
        try:
            pictures = copy_database(folder, copy)
        except (sqlite3.Error, OSError) as error:
            mend = f"check {folder} and its free space, or add --without-samples"
            if FORMAT.is_damage(error):
                mend = "keep your last backup, and see docs/operate/recover.md; meanwhile, add --without-samples"
            raise StoreFault(f"the samples of {dataset} cannot be copied", why=str(error), mend=mend) from error
        yield f"{prefix}/{FILE_NAME}", copy
    for name in (Path(picture).name for picture in pictures):
        with suppress(FileNotFoundError), (folder / "pictures" / name).open("rb") as picture:  # or deleted meanwhile
            yield f"{prefix}/pictures/{name}", picture


def restore_samples(staged: Path, samples_dir: Path) -> dict[str, int | None]:
    """Bring unpacked data sets to their place. Return how many samples erasures took from each; None if it is locked.

    A data set that is still on this machine stays: it has newer labels, and lacks what was forgotten since the backup.
    One that began anew, or was restored, after the loss of its disk or folder gets the backup's samples in addition.
    The agent unlocks a data set once it has repeated all erasures.
    """
    restored: dict[str, int | None] = {}
    for name in datasets_in(staged):
        folder = samples_dir / name
        if folder.exists() and not _began_without(folder, staged / name):
            continue
        try:
            with closing(SampleStore(staged / name)) as store:
                # These were deleted while the backup was being written.
                gone = [sample for sample in store.samples() if not (store.pictures / sample.file).exists()]
                store.forget(gone, {sample.origin for sample in gone}, is_by_cell=False)
                if folder.exists():
                    if _add_samples(store, folder):
                        restored[name] = None
                    continue
                restored[name] = _prepare_store(store, samples_dir, name)
        except sqlite3.Error as error:
            mend = "check the free space, or add --without-samples"
            if FORMAT.is_damage(error):
                mend = "they were damaged before this backup, so restore an earlier one, or add --without-samples"
            raise StoreFault(f"the samples of {name} cannot be restored", why=str(error), mend=mend) from error
        samples_dir.mkdir(0o700, exist_ok=True)
        unfinished = samples_dir / f"{name}.restoring"  # the folder may be on another disk
        shutil.rmtree(unfinished, ignore_errors=True)
        shutil.move(staged / name, unfinished)
        unfinished.rename(folder)
        synced(samples_dir)
    return restored


def _began_without(folder: Path, backup: Path) -> bool:
    """Whether the data set began anew after a loss, and the backup is from before that. Damaged ones are left alone."""
    with suppress(sqlite3.Error):
        if name := read_fact(folder, BEGUN_EMPTY):
            with closing(SampleStore(backup)) as store:
                return bool(store.fact(BEGUN_EMPTY) != name)
    return False


def _prepare_store(backup: SampleStore, samples_dir: Path, name: str) -> int | None:
    """Apply what this machine knows of erasures, and lock the samples unless that is all."""
    sources = _list_sources(backup)
    backup.set_fact(_ADDED, [_fingerprint(backup)])
    erased = ErasureRecord(samples_dir, name).apply(backup)
    if erased is not None and _has_erased_samples(backup, samples_dir.parent, name):
        erased = None
    backup.set_fact(RESTORED, erased is None)
    if erased is None:
        backup.set_fact(BACKUPS, sources)
        backup.set_fact(BEGUN_EMPTY, os.urandom(16).hex())  # another backup from before the loss may have more
    return erased


def _has_erased_samples(backup: SampleStore, state_dir: Path, name: str) -> bool:
    """The record of a data set misses the erasures from while its folder was gone."""
    try:
        journal = read_journal(state_dir) or Journal()
    except Corruption:
        return True
    return bool(journal.find_erased(backup.samples(), name, column_name((backup.fact(TERMS) or {}).get("person", ""))))


def _list_sources(backup: SampleStore) -> list[tuple[str, float]]:
    """Return the fact ``BACKUPS`` for these samples."""
    newest_at = max((sample.at for sample in backup.samples()), default=wall_s())
    return [(backup.fact(ERA) or "", newest_at), *_list_earlier_sources(backup)]


def _list_earlier_sources(store: SampleStore) -> list[tuple[str, float]]:
    """If an earlier release has locked the samples, no journal vouches for them."""
    return list(store.fact(BACKUPS) or [("", 0.0)]) if store.fact(RESTORED) else []


def _fingerprint(backup: SampleStore) -> str:
    return sha256(repr([(sample.id, sample.labelled_at) for sample in backup.samples()]).encode()).hexdigest()


def _add_samples(backup: SampleStore, folder: Path) -> bool:
    """Add the samples and labels that the data set lacks, all or none, and lock it. Return whether there were any."""
    with closing(SampleStore(folder)) as store, store.transaction():
        added = store.fact(_ADDED) or []
        fingerprint = _fingerprint(backup)
        present = set(store.ids())
        labelled = {sample.id for sample in store.labelled()}
        new_samples = [sample for sample in backup.samples() if sample.id not in present]
        new_labels = [sample for sample in backup.labelled() if sample.id in present and sample.id not in labelled]
        if fingerprint in added or not (new_samples or new_labels):
            return False
        store.set_fact(_ADDED, [*added, fingerprint])
        store.set_fact(BACKUPS, _list_sources(backup) + _list_earlier_sources(store))
        store.set_fact(RESTORED, value=True)
        store.set_fact("model", store.fact("model") or backup.fact("model"))
        store.set_periods(dict(backup.periods()) | dict(store.periods()))
        for draft in backup.drafts(new_samples):
            store.add(*draft)
        for sample in new_labels:
            if sample.label is not None and sample.labeller:
                store.set_label(sample.id, sample.label, sample.labeller, sample.labelled_at or sample.at)
    return True
