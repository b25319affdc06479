"""What language models add to the core."""

from agent.foundation.feature_manifest import Commands, Manifest, Verb

MANIFEST = Manifest(
    commands=Commands(
        "cli/commands.txt",
        verbs=(
            Verb("chat", "Serve models", before="rollout"),
            Verb("embed", "Serve models", before="rollout"),
            Verb("rerank", "Serve models", before="rollout"),
        ),
    )
)
