"""What the alerts add to the core."""

from agent.foundation.feature_manifest import Commands, Manifest, OnDemand, Section, Verb

MANIFEST = Manifest(
    commands=Commands("cli/commands.txt", verbs=(Verb("alert", "Inspect and troubleshoot", before="support-bundle"),)),
    settings=(Section("alerts", "settings:AlertsPart", check="settings:problems_of_alerts", before="log"),),
    capabilities=("daemon.dormant:announce_alerts",),
    late_daemon=(OnDemand("daemon.feature:wire_alerts", "daemon.dormant:DORMANT"),),
)
