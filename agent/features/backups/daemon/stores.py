"""The scheduled backups in the state folder."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from agent.daemon.state.store_interface import Deletion, StateStore
from agent.foundation.state_entries import StateFolder

if TYPE_CHECKING:
    from agent.daemon.core.feature_interface import Core


class StoredBackups(StateStore):
    """The site's newest backup, and those that it holds for others."""

    entry = StateFolder.BACKUPS
    position = 100

    def list_deletions(self, core: "Core", _place: str) -> Iterator[Deletion]:
        if core.settings.backups_dir.exists():
            yield Deletion(
                "the scheduled backups in its state directory;"
                " other sites send their newest again where that is allowed",
                [core.settings.backups_dir],
            )


STORES: Final = (StoredBackups(),)
