"""The file with the history of requests and load."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

from agent.config.settings import SiteSettings
from agent.daemon.state.store_interface import Check, StateStore
from agent.drivers.database.store_checks import check_store, find_quarantined
from agent.foundation.state_entries import StateFile


class History(StateStore):
    """It goes along when the site moves."""

    entry = StateFile.HISTORY
    position = 80

    def list_checks(self, settings: SiteSettings) -> Iterator[Check]:
        yield partial(check_store, settings.history_path)

    def list_quarantined(self, settings: SiteSettings) -> list[Path]:
        return find_quarantined(settings.history_path)


STORES: Final = (History(),)
