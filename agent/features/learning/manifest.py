"""What the learning loop adds to the core."""

from agent.foundation.feature_manifest import Commands, Daemon, Manifest, OnDemand, Part, Verb

MANIFEST = Manifest(
    requires=("streams",),
    commands=Commands(
        "cli/commands.txt",
        verbs=(Verb("label", "Train models"), Verb("learning", "Train models")),
        dataset_checks=("cli.required_cases:find_unusable_cases",),
    ),
    daemon=Daemon(wirings=(OnDemand("daemon.feature:wire_learning", "daemon.dormant:DORMANT"),), stage="early"),
    gateway=("gateway.feedback:feedback_routes",),
    state=("daemon.erasure_stores:STORES", "daemon.sample_stores:STORES"),
    parts=(Part("RequestTap", "gateway.tap:Tap"),),
)
