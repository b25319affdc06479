"""What model servers add to the core."""

from agent.foundation.feature_manifest import Commands, Manifest, Models, ModelWorker, Part, Publisher, Training

MANIFEST = Manifest(
    requires=("language",),
    commands=Commands("cli/commands.txt"),
    models=Models(
        formats=("cli.adapter_format:FORMAT", "cli.engine_format:FORMAT", "cli.gguf_format:FORMAT"),
        workers=(
            ModelWorker("upstream", "workers.model_server_proxy"),
            *(
                ModelWorker(kind, "workers.engines.engine_worker")
                for kind in ("gguf", "vllm", "sglang", "transformers-serve")
            ),
        ),
    ),
    training=Training(publishers=(Publisher("adapter", "workers.adapter_publisher:AdapterPublisher"),)),
    parts=(
        Part("AdapterBaseChecks", "cli.job_adapter_base:JobAdapterBase"),
        Part("EngineCheck", "cli.engine_checks:PythonEngineCheck"),
        Part("GgufDownload", "cli.gguf_download:ServedGgufDownload"),
        Part("UpstreamCheck", "cli.upstream_checks:ModelListCheck"),
    ),
)
