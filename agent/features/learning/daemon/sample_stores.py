"""The samples of the data sets that collect."""

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final

from agent.config.settings import SiteSettings
from agent.daemon.state.store_interface import Check, DatasetStore, Deletion, RecoveryReport
from agent.drivers.database.store_checks import check_content, check_header
from agent.drivers.datasets.labelled_residency import MARKS, REWRITE, read_marks
from agent.features.learning.daemon import sample_backups, waiting_requests
from agent.features.learning.drivers import sample_store
from agent.foundation.errors import Corruption
from agent.wire.internal.collected_data import LABELLED
from agent.wire.residency_matching import Group

if TYPE_CHECKING:
    from agent.daemon.core.feature_interface import Core
    from agent.wire.backup_messages import SampleSet


class Samples(DatasetStore):
    """A backup has them, or leaves them out, data set by data set."""

    position = 120

    def list_checks(self, settings: SiteSettings) -> Iterator[Check]:
        for folder in sorted(settings.samples_dir.glob("*/")):
            yield partial(_check_marks, folder)
            for path in (folder / sample_store.FILE_NAME, *folder.glob(f"*/{sample_store.FILE_NAME}")):
                yield partial(_check_samples, path)

    async def find_obstacles(self, core: "Core", place: str) -> list[str]:
        from agent.features.learning.daemon.sample_moves import plan_move  # noqa: PLC0415 - much of the agent

        return (await plan_move(core, place))[0]

    def list_deletions(self, core: "Core", place: str) -> Iterator[Deletion]:
        from agent.features.learning.daemon.sample_moves import forbidden_samples  # noqa: PLC0415 - much of the agent

        for folder, why in forbidden_samples(core, place):
            yield Deletion(f"the samples of dataset {folder.name}, because {why}", [folder])

    async def describe_deleted_records(self, core: "Core", place: str) -> list[str]:
        from agent.features.learning.daemon.sample_moves import describe_deleted  # noqa: PLC0415 - much of the agent

        return await describe_deleted(core, place)

    def clean_up(self, settings: SiteSettings, place: str, groups: Sequence[Group]) -> None:
        from agent.features.learning.daemon.sample_moves import delete_samples  # noqa: PLC0415 - much of the agent

        delete_samples(settings, place, groups)

    def list_datasets(self, samples_dir: Path) -> list[str]:
        return sample_store.datasets_in(samples_dir)

    def is_damaged(self, folder: Path) -> bool:
        return sample_store.is_damaged(folder)

    def list_sample_sets(self, samples_dir: Path) -> tuple[list["SampleSet"], list[str]]:
        from agent.features.learning.daemon.backup_residency import list_sample_sets  # noqa: PLC0415 - much of the agent

        return list_sample_sets(samples_dir)

    async def select_places(self, core: "Core", dataset: str, places: Collection[str]) -> set[str]:
        from agent.features.learning.daemon.backup_residency import select_places  # noqa: PLC0415 - much of the agent

        return await select_places(core, dataset, places)

    def open_copies(self, settings: SiteSettings, dataset: str) -> Iterator[tuple[str, BinaryIO]]:
        return sample_backups.sample_parts(settings, dataset)

    def restore(self, staged: Path, samples_dir: Path) -> dict[str, int | None]:
        return sample_backups.restore_samples(staged, samples_dir)

    def set_aside_damaged_requests(
        self, settings: SiteSettings, dataset: str, make_folder: Callable[[], Path], report: RecoveryReport
    ) -> None:
        waiting_requests.set_aside_damaged_requests(settings, dataset, make_folder, report)

    def keep_waiting_requests(self, aside: Path, settings: SiteSettings, dataset: str, report: RecoveryReport) -> None:
        waiting_requests.keep_waiting_requests(aside, settings, dataset, report)


STORES: Final = (Samples(),)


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
    check_header(path, mend)
    check_content(path, sample_store.FORMAT, mend)
