"""Puts the samples of data sets that collect into a backup, and brings them back."""

import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import BinaryIO

from agent.cli.site.backup_file import STATE
from agent.config.settings import SiteSettings
from agent.drivers.database.erasure_record import ErasureRecord
from agent.drivers.database.sample_store import (
    BEGUN_EMPTY,
    FILE_NAME,
    FORMAT,
    RESTORED,
    SampleStore,
    copy_database,
    read_fact,
)
from agent.drivers.system.directory_fsync_and_listing import synced
from agent.foundation.errors import StoreFault


def datasets_in(samples_dir: Path) -> list[str]:
    """Return the names of the data sets that have a database there."""
    return sorted(file.parent.name for file in samples_dir.glob(f"[!.]*/{FILE_NAME}"))


def sample_parts(settings: SiteSettings, dataset: str) -> Iterator[tuple[str, BinaryIO]]:
    """Yield the parts for ``write_backup``, whether or not the site runs. Each is open until the next is asked for."""
    folder = settings.samples_dir / dataset
    prefix = f"{STATE}{folder.relative_to(settings.state_dir)}"
    # The copy has no name, so a killed command leaves nothing that `atoll dataset forget` would miss.
    with TemporaryFile(dir=folder) as copy:
        try:
            pictures = copy_database(folder, copy)
        except (sqlite3.Error, OSError) as error:
            mend = f"check {folder} and its free space, or leave out --with-samples"
            if FORMAT.is_damage(error):
                mend = "keep your last backup, and see docs/operate/damage.md; meanwhile, leave out --with-samples"
            raise StoreFault(f"the samples of {dataset} cannot be copied", why=str(error), mend=mend) from error
        yield f"{prefix}/{FILE_NAME}", copy
    for name in (Path(picture).name for picture in pictures):
        with suppress(FileNotFoundError), (folder / "pictures" / name).open("rb") as picture:  # or deleted meanwhile
            yield f"{prefix}/pictures/{name}", picture


def restore_samples(staged: Path, samples_dir: Path) -> dict[str, int | None]:
    """Bring unpacked data sets to their place. Return how many samples erasures took from each; None if it is locked.

    A data set that is still on this machine stays: it has newer labels, and lacks what was forgotten since the backup.
    One that began anew after the loss of its disk or folder gets the backup's samples in addition.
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
                restored[name] = ErasureRecord(samples_dir, name).apply(store)
                store.set_fact(RESTORED, restored[name] is None)
                if folder.exists():
                    _add_samples(store, folder)
                    restored[name] = None
                    continue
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


def _add_samples(backup: SampleStore, folder: Path) -> None:
    """Add all samples or none, and lock the data set: nothing here says who was forgotten before the loss."""
    with closing(SampleStore(folder)) as store, store.transaction():
        store.set_fact(RESTORED, value=True)
        store.set_fact(BEGUN_EMPTY, None)  # the same backup must not bring back who is forgotten from now on
        store.set_periods(dict(backup.periods()) | dict(store.periods()))
        for draft in backup.drafts(backup.samples()):
            store.add(*draft)
