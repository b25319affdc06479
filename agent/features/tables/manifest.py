"""What models of tables add to the core."""

from agent.foundation.feature_manifest import Commands, Manifest, Models, ModelWorker

MANIFEST = Manifest(
    commands=Commands("cli/commands.txt"),
    models=Models(
        formats=("cli.table_push:FORMAT",), workers=(ModelWorker("library", "workers.library.library_worker"),)
    ),
)
