"""The origins that a site's settings define."""

from collections.abc import Callable
from functools import cache

from agent.config.settings import SiteSettings
from agent.drivers.system.feature_registry import load_all
from agent.logic.bundles.column_kinds import column_name
from agent.wire.origin import Origin


@cache
def _load_listers() -> list[Callable[[SiteSettings], list[Origin]]]:
    return load_all(lambda manifest: manifest.daemon.source_origins)


def source_origins(settings: SiteSettings) -> list[Origin]:
    """Return the origin of each source."""
    return [origin for list_origins in _load_listers() for origin in list_origins(settings)]


def dataset_origin(settings: SiteSettings, name: str) -> Origin:
    """Return the origin of a data set. One that the settings no longer have may have had a floor."""
    if (dataset := settings.datasets.get(name)) is None:
        return Origin("dataset", name, has_floor=True)
    return Origin("dataset", name, dataset.residency, dataset.privacy.is_set)


def live_origins(settings: SiteSettings) -> list[Origin]:
    """Return the sources and the data sets that collect. A count of the site's requests tells when their data came."""
    collecting = (dataset_origin(settings, name) for name, dataset in settings.datasets.items() if dataset.collect)
    return [*source_origins(settings), *collecting]


def person_fields(settings: SiteSettings) -> tuple[str, ...]:
    """Return the fields that say whose data a request is, for the data sets that collect."""
    return tuple(sorted({column_name(part.person) for part in settings.datasets.values() if part.collect} - {""}))
