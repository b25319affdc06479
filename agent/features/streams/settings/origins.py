"""Tells the core where the data of each source may be."""

from agent.config.settings import SiteSettings
from agent.features.streams.settings.sections import SourceSection
from agent.wire.origin import Origin


def list_origins(settings: SiteSettings) -> list[Origin]:
    """Return the origin of each source."""
    return [Origin("source", name, source.residency) for name, source in settings.get_tables(SourceSection).items()]
