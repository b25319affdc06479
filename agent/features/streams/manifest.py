"""What streams add to the core."""

from agent.foundation.feature_manifest import Commands, Daemon, Manifest, OnDemand, Section, Verb

MANIFEST = Manifest(
    settings=(
        Section("sources", "settings.sections:SourceSection", before="snapshots", tables="settings.sections:SOURCES"),
        Section(
            "sinks",
            "settings.sections:SinkSection",
            check="settings.sections:problems_of_sinks_and_sources",
            also_checked=("sources",),
            before="snapshots",
            tables="settings.sections:SINKS",
        ),
    ),
    commands=Commands(
        "cli/commands.txt",
        verbs=(Verb("stream", "Watch cameras and sensors"), Verb("source", "Watch cameras and sensors")),
        need_sandbox=("cli.source_try:try_source", "cli.stream_try:try_stream"),
        print_lines=("cli.watch:watch",),
        catalog_hooks=("cli.stream_checks:HOOKS",),
    ),
    daemon=Daemon(
        wirings=(OnDemand("daemon.feature:wire_streams", "daemon.dormant:DORMANT"),),
        stage="early",
        source_origins=("settings.origins:list_origins",),
    ),
    gateway=("gateway.stream_events:stream_routes",),
    state=("daemon.stream_stores:STORES",),
)
