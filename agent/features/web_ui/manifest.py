"""What the web UI adds to the core."""

from agent.foundation.feature_manifest import Commands, Manifest, OnDemand, Verb

MANIFEST = Manifest(
    commands=Commands("cli/commands.txt", verbs=(Verb("ui", "Get started", meanings="dashboard web gui"),)),
    state=("daemon.history.stores:STORES",),
    request_counters=("gateway.history_counts:HistoryCounts",),
    late_daemon=(
        "daemon.history.feature:wire_history",
        OnDemand("daemon.page.feature:wire_page", "daemon.page.dormant:DORMANT"),
    ),
)
