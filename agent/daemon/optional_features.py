"""Adds the optional features to a site, as their manifests declare."""

from agent.daemon.core.dormant_feature import DormantFeature
from agent.daemon.core.feature_interface import Core, load_wiring
from agent.drivers.system.feature_registry import list_features, load
from agent.foundation.feature_manifest import OnDemand, Stage


async def add_optional_features(core: Core, stage: Stage) -> None:
    """Add what all features have declared for one stage of the start."""
    for feature in list_features():
        daemon = feature.manifest.daemon
        for wiring in daemon.wirings if daemon.stage == stage else ():
            if isinstance(wiring, OnDemand):
                await DormantFeature.add(core, feature.qualify(wiring.wire), load(feature.qualify(wiring.dormant)))
            else:
                wired = await load_wiring(feature.qualify(wiring), is_on_demand=False)(core)
                wired.wiring = feature.qualify(wiring)
                core.add(wired)
