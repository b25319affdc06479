"""What the web UI adds to the core."""

from agent.foundation.feature_manifest import Commands, Daemon, Everyday, Manifest, OnDemand, Verb

MANIFEST = Manifest(
    commands=Commands(
        "cli/commands.txt",
        verbs=(Verb("ui", "Get started", meanings="dashboard web gui", everyday=Everyday("Open the web UI")),),
    ),
    daemon=Daemon(
        wirings=(
            "daemon.history.feature:wire_history",
            OnDemand("daemon.page.feature:wire_page", "daemon.page.dormant:DORMANT"),
        ),
        stage="late",
    ),
    state=("daemon.history.stores:STORES",),
)
