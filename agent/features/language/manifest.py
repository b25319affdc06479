"""What language models add to the core."""

from agent.foundation.feature_manifest import (
    Commands,
    Everyday,
    Manifest,
    Models,
    ModelWorker,
    Part,
    Publisher,
    Training,
    Verb,
)

MANIFEST = Manifest(
    commands=Commands(
        "cli/commands.txt",
        verbs=(
            Verb("chat", "Get started", everyday=Everyday("Chat with a language model", "chat")),
            Verb("embed", "Serve models", before="rollout"),
            Verb("rerank", "Serve models", before="rollout"),
        ),
    ),
    gateway=("gateway.routes:openai_routes",),
    models=Models(
        formats=("cli.encoder_format:FORMAT", "cli.language_format:FORMAT"),
        workers=(ModelWorker("language", "workers.language_worker"),),
    ),
    training=Training(publishers=(Publisher("language", "workers.fine_tuned.publisher:GeneratorPublisher"),)),
    parts=(
        Part("CausalLmRecipe", "cli.causal_lm_recipe:TransformersCausalLm"),
        Part("FolderDownload", "cli.folder_download:ConvertedFolderDownload"),
        Part("TextRouting", "gateway.prefix_aware_routing:PrefixAwareRouting"),
        Part("TextAnswers", "gateway.unreported_answers:UnreportedAnswers"),
        Part("LanguageCall", "workers.language_calls:OpenAiCall"),
    ),
)
