"""Adds the optional features to a site, as their manifests declare."""

from collections.abc import Callable, Iterable

from agent.daemon.core.dormant_feature import DormantFeature
from agent.daemon.core.feature_interface import Core
from agent.drivers.system.feature_registry import list_features, load
from agent.foundation.feature_manifest import Manifest, OnDemand, Reference


async def add_optional_features(core: Core, wirings_of: Callable[[Manifest], Iterable[Reference | OnDemand]]) -> None:
    """Add what all features have declared for one stage of the start."""
    for feature in list_features():
        for wiring in wirings_of(feature.manifest):
            if isinstance(wiring, OnDemand):
                await DormantFeature.add(core, feature.qualify(wiring.wire), load(feature.qualify(wiring.dormant)))
            else:
                core.add(await load(feature.qualify(wiring))(core))
