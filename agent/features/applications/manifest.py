"""What the limits and the usage of applications add to the core."""

from agent.foundation.feature_manifest import Commands, Manifest, OnDemand, Part, Verb

MANIFEST = Manifest(
    commands=Commands(
        "cli/commands.txt",
        verbs=(Verb("usage", "Serve models"), Verb("limits", "Serve models")),
        before=(("app list", "app token"), ("app remove", "app token")),
    ),
    state=("daemon.usage_stores:STORES",),
    parts=(
        Part("LimitStage", "gateway.application_limits:ApplicationLimits"),
        Part("UsageObserver", "gateway.usage_counts:UsageCounts"),
        Part("StoppedWorkObserver", "gateway.late_usage:LateUsage"),
        Part("EntryHealth", "daemon.application_enforcement:EnforcementHealth"),
        Part("EntryReview", "cli.application_checks:ApplicationReview"),
    ),
    gateway_routes=("gateway.own_usage:usage_routes", "gateway.own_limits:limit_routes"),
    daemon=(
        "daemon.usage.feature:wire_usage",
        OnDemand("daemon.limits.feature:wire_limits", "daemon.limits.dormant:DORMANT"),
    ),
)
