"""Lets the features set themselves up at a site that ``atoll init`` or ``atoll join`` has just made."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from agent.cli.site.new_site_files import add_settings
from agent.config.settings import SiteSettings
from agent.drivers.system.feature_registry import load_all


class FeatureSetup(NamedTuple):
    """What a feature wants of a new site."""

    settings: Mapping[str, object]
    """By dotted key."""
    remarks: Sequence[str] = ()
    """For the operator."""


def set_up_features(config: Path, settings: SiteSettings) -> list[str]:
    """Add the features' settings to a file that the command has written; return what to tell the operator."""
    remarks: list[str] = []
    for set_up in load_all(lambda manifest: manifest.commands.new_site):
        setup: FeatureSetup = set_up(settings)
        remarks += [*setup.remarks, *add_settings(config, setup.settings)]
    return remarks
