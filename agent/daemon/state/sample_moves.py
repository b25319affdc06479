"""Decides which samples and names of watched files go along when the site moves. The functions block.

A sample of an earlier release has no origin, so only a residency of its data set can allow the move.
"""

import shutil
import sqlite3
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path

from agent.config.settings import SiteSettings
from agent.daemon.core.printed_data import empty_logs
from agent.drivers.database.sample_store import SampleStore, read_origins
from agent.drivers.system.directory_fsync_and_listing import synced
from agent.foundation.state_entries import StateFolder
from agent.logic.streams.source_spec import finished_files_name
from agent.logic.training.origin_policy import may_be_in
from agent.wire.internal.learning_messages import LABELLED
from agent.wire.origin import Origin
from agent.wire.residency_matching import Group


def plan_samples(
    settings: SiteSettings, place: str, groups: Sequence[Group], deleted: Collection[str]
) -> tuple[list[str], list[str]]:
    """Return what the move waits for, and which samples it deletes besides the data sets that are ``deleted``."""
    waits_for = set[str]()
    deletes = set[str]()
    for name, folder in _stores(settings):
        if name in deleted:
            continue
        try:
            origins, has_unknown = read_origins(folder)
        except sqlite3.Error:
            waits_for.add(f"the samples of dataset {name} cannot be read now: see `atoll status` there")
            continue
        if has_unknown and not settings.datasets[name].residency:
            waits_for.add(
                f"dataset {name} has samples of an earlier release, which did not record where they may be: give it a"
                f" residency with {place}, or delete them with `atoll dataset forget {name} --before DATE`"
            )
        deletes.update(
            f"the samples of dataset {name} from {f'source {origin.name}' if origin.name else 'requests'} that must"
            f" stay in {', '.join(origin.residency)}, with their labels and the logs of models and jobs"
            for origin in origins
            if not may_be_in(place, [origin], groups)
        )
    return sorted(waits_for), sorted(deletes)


def delete_samples(settings: SiteSettings, place: str, groups: Sequence[Group]) -> None:
    """Delete the samples and waiting rows that may not be in ``place``. The learning worker must not run."""
    # Earlier backups have what the move deletes, so their samples must wait for the operator.
    shutil.rmtree(settings.state_dir / StateFolder.ERASURES, ignore_errors=True)
    for name, folder in _stores(settings):
        is_declared = bool(settings.datasets[name].residency)
        with closing(SampleStore(folder)) as store:
            store.follow_sources(Origin("source", key, source.residency) for key, source in settings.sources.items())
            gone = [
                sample
                for sample in store.samples()
                if not (may_be_in(place, sample.derives_from, groups) if sample.derives_from else is_declared)
            ]
            if gone:  # first, so that a crash does not leave the logs behind
                empty_logs(settings)
            for copy in folder.glob(f"{LABELLED}*"):  # it may have expired samples too; the worker writes it again
                (shutil.rmtree if copy.is_dir() else Path.unlink)(copy)
            store.forget(gone, {sample.origin for sample in gone}, is_by_cell=False)
            store.compact()
            synced(store.pictures)
            synced(folder)


def former_file_lists(settings: SiteSettings, streams: Iterable[str]) -> list[Path]:
    """Return the lists of watched files whose source or stream is gone, so that nothing says where they may be."""
    used = {
        finished_files_name(stream, name, source.url) for stream in streams for name, source in settings.sources.items()
    }
    return [file for file in settings.streams_dir.glob("folder-*") if file.name.removesuffix("-journal") not in used]


def _stores(settings: SiteSettings) -> Iterator[tuple[str, Path]]:
    for name in (name for name, part in settings.datasets.items() if part.collect):
        folder = settings.samples_dir / name
        yield from ((name, file.parent) for file in (*folder.glob("samples.db"), *folder.glob("*/samples.db")))
