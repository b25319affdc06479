"""What a recovery does with the requests that wait for feedback, if they or the samples beside them are damaged."""

import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from agent.config.settings import SiteSettings
from agent.daemon.state.store_interface import RecoveryReport
from agent.daemon.state.stores import list_excepted_datasets
from agent.features.learning.drivers.erasure_journal import Journal, read_journal
from agent.features.learning.drivers.sample_store import FILE_NAME, WAITING, SampleStore, is_damaged
from agent.foundation.errors import Corruption
from agent.logic.bundles.column_kinds import column_name


def set_aside_damaged_requests(
    settings: SiteSettings, dataset: str, make_folder: Callable[[], Path], report: RecoveryReport
) -> None:
    """The data set takes no feedback while they are there."""
    folder = settings.samples_dir / dataset / WAITING
    if (folder / FILE_NAME).exists() and is_damaged(folder):
        aside = shutil.move(folder, make_folder() / dataset)
        report.lost.append(f"the requests of {dataset} that wait for feedback: they are damaged")
        report.check.append(f"those requests are in {aside}, which no erasure reaches; delete it")


def keep_waiting_requests(aside: Path, settings: SiteSettings, dataset: str, report: RecoveryReport) -> None:
    """Move them from the folder that was set aside into the restored one. No backup has them."""
    folder = aside / WAITING
    if not (folder / FILE_NAME).exists():
        return
    title = f"the requests of {dataset} that wait for feedback"
    try:
        if is_damaged(folder):
            report.lost.append(f"{title}: they are damaged too")
            return
        _repeat_erasures(folder, settings, dataset)
    except (sqlite3.Error, Corruption) as error:
        report.lost.append(f"{title}, because the site's erasures cannot be repeated on them: {error}")
        return
    shutil.move(folder, settings.samples_dir / dataset / WAITING)
    report.kept.append(title)


def _repeat_erasures(folder: Path, settings: SiteSettings, dataset: str) -> None:
    """No erasure has reached them while the data set could not be opened."""
    journal = read_journal(settings.state_dir) or Journal()
    person = column_name(settings.datasets[dataset].person) if dataset in settings.datasets else ""
    with closing(SampleStore(folder)) as store:
        if erased := journal.find_erased(store.samples(), dataset, person, list_excepted_datasets(settings)):
            store.forget(erased, {row.origin for row in erased}, is_by_cell=True)
            store.compact()
