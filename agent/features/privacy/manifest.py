"""What private training adds to the core."""

from agent.foundation.feature_manifest import Commands, Manifest

MANIFEST = Manifest(commands=Commands("cli/commands.txt"))
