"""What the limits and the usage of applications add to the core."""

from agent.foundation.feature_manifest import Commands, Daemon, Manifest, OnDemand, Part, Verb

MANIFEST = Manifest(
    commands=Commands(
        "cli/commands.txt",
        verbs=(Verb("usage", "Serve models"), Verb("limits", "Serve models")),
        before=tuple((f"app {verb}", "app token") for verb in ("create", "set", "list", "remove")),
    ),
    daemon=Daemon(
        wirings=(
            "daemon.usage.feature:wire_usage",
            OnDemand("daemon.limits.feature:wire_limits", "daemon.limits.dormant:DORMANT"),
        )
    ),
    gateway=("gateway.own_usage:usage_routes", "gateway.own_limits:limit_routes"),
    state=("daemon.usage_stores:STORES",),
    parts=(
        Part("LimitStage", "gateway.application_limits:ApplicationLimits"),
        Part("UsageObserver", "gateway.usage_counts:UsageCounts"),
        Part("StoppedWorkObserver", "gateway.late_usage:LateUsage"),
        Part("EntryHealth", "daemon.application_enforcement:EnforcementHealth"),
        Part("EntryReview", "cli.application_checks:ApplicationReview"),
    ),
)
