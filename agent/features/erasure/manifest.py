"""What the fleet's erasures add to the core."""

from agent.foundation.feature_manifest import Commands, Manifest, OnDemand, Section, Verb

MANIFEST = Manifest(
    requires=("learning",),
    commands=Commands("cli/commands.txt", verbs=(Verb("erasure", "Train models", before="label"),)),
    settings=(Section("erasure", "settings:ErasurePart", before="hardware"),),
    state=("daemon.stores:STORES",),
    early_daemon=(OnDemand("daemon.feature:wire_erasures", "daemon.dormant:DORMANT"),),
)
