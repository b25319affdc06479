"""What a site remembers of erasures."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

from agent.config.settings import SiteSettings
from agent.daemon.state.store_interface import Check, StateStore
from agent.drivers.database.erasure_journal import read_journal
from agent.drivers.database.erasure_order_store import order_store_path
from agent.drivers.database.erasure_record import ErasureRecord
from agent.drivers.database.open_erasures import OpenErasures
from agent.drivers.database.store_checks import check_store, find_quarantined
from agent.foundation.state_entries import StateFolder


class Erasures(StateStore):
    """The unfinished erasures, the journal, the orders, and the record of each data set."""

    entry = StateFolder.ERASURES
    position = 10

    def list_checks(self, settings: SiteSettings) -> Iterator[Check]:
        yield OpenErasures(settings.state_dir).read
        yield partial(read_journal, settings.state_dir)
        yield partial(check_store, order_store_path(settings.state_dir))
        for folder in sorted(settings.samples_dir.glob("*/")):
            yield ErasureRecord(settings.samples_dir, folder.name).check

    def list_quarantined(self, settings: SiteSettings) -> list[Path]:
        return find_quarantined(order_store_path(settings.state_dir))


STORES: Final = (Erasures(),)
