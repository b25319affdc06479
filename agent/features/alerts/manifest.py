"""What the alerts add to the core."""

from agent.foundation.feature_manifest import Commands, Daemon, Manifest, OnDemand, Section, Verb

MANIFEST = Manifest(
    settings=(Section("alerts", "settings:AlertsSection", check="settings:problems_of_alerts", before="log"),),
    commands=Commands("cli/commands.txt", verbs=(Verb("alert", "Inspect and troubleshoot", before="support-bundle"),)),
    daemon=Daemon(
        wirings=(OnDemand("daemon.feature:wire_alerts", "daemon.dormant:DORMANT"),),
        stage="late",
        capabilities=("daemon.dormant:announce_alerts",),
    ),
)
