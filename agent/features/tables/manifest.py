"""What models of tables add to the core."""

from agent.foundation.feature_manifest import Commands, Manifest, ModelWorker

MANIFEST = Manifest(
    commands=Commands("cli/commands.txt"),
    model_formats=("cli.table_push:FORMAT",),
    model_workers=(ModelWorker("library", "workers.library.library_worker"),),
)
