"""What the fleet settings add to the core."""

from agent.foundation.feature_manifest import Commands, Daemon, Manifest, OnDemand, Verb

MANIFEST = Manifest(
    commands=Commands(
        "cli/commands.txt",
        verbs=(Verb("settings", "Configure the cluster", meanings="config configure configuration"),),
        catalog_hooks=("cli.catalog_hooks:HOOKS",),
    ),
    daemon=Daemon(wirings=(OnDemand("daemon.feature:wire_fleet_settings", "daemon.dormant:DORMANT"),)),
)
