"""What the demo adds to the core."""

from agent.foundation.feature_manifest import Commands, Manifest, Verb

MANIFEST = Manifest(
    commands=Commands(
        "cli/commands.txt", verbs=(Verb("demo", "Get started", has_own_parser=True),), need_linux=("cli.command:demo",)
    )
)
