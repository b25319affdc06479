"""The usage of applications."""

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, BinaryIO, Final

from agent.config.settings import SiteSettings
from agent.daemon.state.store_interface import BackedUpStore, Check, Deletion, LabelFilter
from agent.drivers.database.sqlite_files import damaged_path
from agent.drivers.database.store_checks import check_store, find_quarantined
from agent.drivers.system.keystore import SiteKeys
from agent.drivers.system.state_files import delete_durably
from agent.features.applications.daemon.former_usage import take_former_usage
from agent.features.applications.daemon.restored_usage import restore_usage
from agent.features.applications.drivers.usage_store import FORMAT, DamagedUsage, UsageStore
from agent.features.applications.logic.usage.replication_plan import may_keep
from agent.foundation.state_entries import StateFile
from agent.wire.residency_matching import Group

if TYPE_CHECKING:
    from agent.daemon.core.feature_interface import Core


class Usage(BackedUpStore):
    """The site's own ledgers, and its copies of those of other sites."""

    entry = StateFile.USAGE
    position = 70
    name = title = "usage"

    def list_checks(self, settings: SiteSettings) -> Iterator[Check]:
        yield partial(check_store, settings.usage_path, FORMAT)

    def list_quarantined(self, settings: SiteSettings) -> list[Path]:
        return find_quarantined(settings.usage_path)

    def list_deletions(self, core: "Core", place: str) -> Iterator[Deletion]:
        if core.settings.usage_path.exists():
            yield Deletion(f"any usage of applications whose residency excludes {place}; copies at other sites remain")

    def clean_up(self, settings: SiteSettings, place: str, groups: Sequence[Group]) -> None:
        delete_usage(settings.usage_path, place, groups)

    def take_over(self, settings: SiteSettings, keys: SiteKeys) -> str:
        return take_former_usage(settings, keys)

    @contextmanager
    def open_copy(self, path: Path, is_kept: LabelFilter | None) -> Iterator[BinaryIO]:
        """The copy is a file, because a hub's usage may not fit into its memory."""
        with TemporaryDirectory(prefix="atoll-") as folder:
            copy = Path(folder, path.name)
            with closing(UsageStore(path)) as store:
                store.copy_to(copy)
            if is_kept is not None:
                with closing(UsageStore(copy)) as store:
                    store.keep_only(lambda ledger: is_kept(ledger.labels))
            with copy.open("rb") as file:
                yield file

    def restore(self, staged: Path, path: Path) -> str:
        return restore_usage(staged, path)


STORES: Final = (Usage(),)


def delete_usage(path: Path, place: str, groups: Sequence[Group]) -> None:
    """Delete the ledgers that may not be in ``place``, or all if the file is damaged."""
    with closing(UsageStore(path)) as store:
        try:
            store.keep_only(lambda ledger: may_keep(ledger, place, groups))
        except DamagedUsage:
            store.set_aside()
    delete_durably([damaged_path(path)])
