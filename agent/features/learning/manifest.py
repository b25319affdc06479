"""What the learning loop adds to the core."""

from agent.foundation.feature_manifest import Commands, Manifest, OnDemand, Verb

MANIFEST = Manifest(
    requires=("streams",),
    commands=Commands("cli/commands.txt", verbs=(Verb("label", "Train models"), Verb("learning", "Train models"))),
    dataset_checks=("cli.required_cases:find_unusable_cases",),
    state=("daemon.erasure_stores:STORES", "daemon.sample_stores:STORES"),
    gateway_routes=("gateway.feedback:feedback_routes",),
    tap="gateway.tap:make_tap",
    early_daemon=(OnDemand("daemon.feature:wire_learning", "daemon.dormant:DORMANT"),),
)
