"""The orders that a site keeps."""

from functools import partial
from pathlib import Path
from typing import Final

from agent.config.settings import SiteSettings
from agent.daemon.state.store_interface import Check, StateStore
from agent.drivers.database.store_checks import check_store, find_quarantined
from agent.features.erasure.drivers.erasure_order_store import order_store_path
from agent.features.erasure.settings import ErasureSection
from agent.foundation.state_entries import StateFolder


class Orders(StateStore):
    """They lie beside the journal of erasures."""

    entry = StateFolder.ERASURES
    position = 15

    def list_checks(self, settings: SiteSettings) -> list[Check]:
        return [partial(check_store, order_store_path(settings.state_dir))]

    def list_quarantined(self, settings: SiteSettings) -> list[Path]:
        return find_quarantined(order_store_path(settings.state_dir))

    def list_excepted_datasets(self, settings: SiteSettings) -> tuple[str, ...]:
        return settings.get_section(ErasureSection).except_datasets


STORES: Final = (Orders(),)
