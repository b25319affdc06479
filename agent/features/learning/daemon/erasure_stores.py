"""What a site remembers of erasures."""

from collections.abc import Iterator
from functools import partial
from typing import Final

from agent.config.settings import SiteSettings
from agent.daemon.state.store_interface import Check, StateStore
from agent.features.learning.drivers.erasure_journal import read_journal
from agent.features.learning.drivers.erasure_record import ErasureRecord
from agent.features.learning.drivers.open_erasures import OpenErasures
from agent.foundation.state_entries import StateFolder


class Erasures(StateStore):
    """The unfinished erasures, the journal, and the record of each data set."""

    entry = StateFolder.ERASURES
    position = 10

    def list_checks(self, settings: SiteSettings) -> Iterator[Check]:
        yield OpenErasures(settings.state_dir).read
        yield partial(read_journal, settings.state_dir)
        for folder in sorted(settings.samples_dir.glob("*/")):
            yield ErasureRecord(settings.samples_dir, folder.name).check


STORES: Final = (Erasures(),)
