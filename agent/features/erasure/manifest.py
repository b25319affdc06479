"""What the fleet's erasures add to the core."""

from agent.foundation.feature_manifest import Commands, Daemon, Manifest, OnDemand, Section, Verb

MANIFEST = Manifest(
    requires=("learning",),
    settings=(Section("erasure", "settings:ErasureSection", before="hardware"),),
    commands=Commands("cli/commands.txt", verbs=(Verb("erasure", "Train models", before="label"),)),
    daemon=Daemon(wirings=(OnDemand("daemon.feature:wire_erasures", "daemon.dormant:DORMANT"),), stage="early"),
    state=("daemon.stores:STORES",),
)
