"""What the alerts add to the core."""

from agent.foundation.feature_manifest import Commands, Manifest, Section, Verb

MANIFEST = Manifest(
    commands=Commands("cli/commands.txt", verbs=(Verb("alert", "Inspect and troubleshoot", before="support-bundle"),)),
    settings=(Section("alerts", "settings:AlertsPart", check="settings:problems_of_alerts", before="log"),),
    capabilities=("daemon.feature:announce_alerts",),
    late_daemon=("daemon.feature:wire_alerts",),
)
