"""What model servers add to the core."""

from agent.foundation.feature_manifest import Commands, Manifest, Models, ModelWorker, Part

MANIFEST = Manifest(
    requires=("language",),
    commands=Commands("cli/commands.txt"),
    models=Models(
        formats=("cli.gguf_format:FORMAT",),
        workers=(
            ModelWorker("upstream", "workers.model_server_proxy"),
            ModelWorker("gguf", "workers.llama_server_worker"),
        ),
    ),
    parts=(
        Part("GgufDownload", "cli.gguf_download:ServedGgufDownload"),
        Part("UpstreamCheck", "cli.upstream_checks:ModelListCheck"),
    ),
)
