"""Wires the settings that the site has stored from the catalog."""

from dataclasses import dataclass

from agent.config.read import DEFAULT_PATH
from agent.config.stored_documents import StoredDocuments, read_layers
from agent.daemon.core.feature_interface import Core, Feature


@dataclass(kw_only=True, eq=False, repr=False)
class StoredSettingsFeature(Feature):
    """The stored documents, for a feature that changes them."""

    stored: StoredDocuments


def wire_stored_settings(core: Core, stored: StoredDocuments) -> StoredSettingsFeature:
    """A reload keeps the stored documents in effect, as a start does, so that it drops none of their protections."""
    core.reloading.read = lambda: read_layers(core.config or DEFAULT_PATH).settings
    return StoredSettingsFeature(stored=stored)
