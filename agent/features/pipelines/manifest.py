"""What pipelines add to the core."""

from agent.foundation.feature_manifest import Commands, Manifest, Models, ModelWorker, Part, Publisher, Training

MANIFEST = Manifest(
    requires=("language",),
    commands=Commands("cli/commands.txt"),
    models=Models(
        formats=("cli.transformers_format:FORMAT", "cli.pipeline_format:FORMAT"),
        workers=(
            ModelWorker("pipeline", "workers.pipeline_worker"),
            ModelWorker("transformers", "workers.torch_pipelines.torch_worker"),
        ),
    ),
    training=Training(publishers=(Publisher("pipeline", "workers.fine_tuned.publisher:PipelinePublisher"),)),
    parts=(
        Part("PipelineSupport", "cli.pipeline_support:Pipelines"),
        Part("DetectorRecipe", "cli.detector_recipe:TransformersDetector"),
        Part("HuggingFaceForms", "gateway.hugging_face_forms:InferenceClientForms"),
    ),
)
