"""Wires the settings that the site has stored from the catalog."""

from collections.abc import Callable
from dataclasses import dataclass

from agent.config.layers import Layers, OwnFile, read_own
from agent.config.read import DEFAULT_PATH
from agent.config.settings import SiteSettings
from agent.config.stored_documents import StoredDocuments, add_stored_documents
from agent.daemon.core.feature_interface import Core, Feature


class SettingsFile:
    """Reads the site's own file for reloads, and remembers the reading that is in effect."""

    def __init__(self, core: Core, stored: StoredDocuments) -> None:
        self._core = core
        self._applied = stored.own
        self._read = (stored.own, stored.layers.settings)
        """The file as it was last read, with the settings that were made of it."""
        self.add_documents: Callable[[OwnFile], Layers] = add_stored_documents
        """A feature that changes the documents replaces it."""

    def read(self) -> SiteSettings:
        """See ``Reloading.read``."""
        self.get_applied()  # while the last reading is still known
        own = read_own(self._core.config or DEFAULT_PATH)
        self._read = (own, self.add_documents(own).settings)
        return self._read[1]

    def get_applied(self) -> OwnFile:
        """Return the file as it was when it was last applied."""
        own, settings = self._read
        if settings is self._core.reloading.wanted:
            self._applied = own
        return self._applied


@dataclass(kw_only=True, eq=False, repr=False)
class StoredSettingsFeature(Feature):
    """The stored documents and the file, for a feature that changes the documents."""

    stored: StoredDocuments
    file: SettingsFile


def wire_stored_settings(core: Core, stored: StoredDocuments) -> StoredSettingsFeature:
    """A reload keeps the stored documents in effect, as a start does, so that it drops none of their protections."""
    file = SettingsFile(core, stored)
    core.reloading.read = file.read
    return StoredSettingsFeature(stored=stored, file=file)
