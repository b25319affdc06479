"""What model servers add to the core."""

from agent.foundation.feature_manifest import Commands, Manifest, ModelWorker, Part

MANIFEST = Manifest(
    requires=("language",),
    commands=Commands("cli/commands.txt"),
    model_formats=("cli.gguf_format:FORMAT",),
    model_workers=(
        ModelWorker("upstream", "workers.model_server_proxy"),
        ModelWorker("gguf", "workers.llama_server_worker"),
    ),
    parts=(
        Part("GgufDownload", "cli.gguf_download:ServedGgufDownload"),
        Part("UpstreamCheck", "cli.upstream_checks:ModelListCheck"),
    ),
)
