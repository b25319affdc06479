"""What this feature adds to the core."""

from agent.foundation.feature_manifest import Manifest

MANIFEST = Manifest(requires=("language",))
