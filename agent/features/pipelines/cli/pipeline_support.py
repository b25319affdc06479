"""Tells the conversions of language models which folders are for pipelines."""

from pathlib import Path

from agent.cli.models.folder_files import architecture_of, config_if_any
from agent.cli.shared.output import clean
from agent.features.language.cli.pipeline_support import PipelineSupport
from agent.features.pipelines.cli.pipeline_conversion import pipeline_task
from agent.features.pipelines.cli.torch_files import torch_task


class Pipelines(PipelineSupport):
    """The pipelines that are converted, and those that transformers runs."""

    embedding_rounder = "agent.features.pipelines.workers.export.rounded_embeddings"

    def is_converted(self, root: Path) -> bool:
        """See ``PipelineSupport``."""
        return bool(pipeline_task(root))

    def runs_unconverted(self, root: Path) -> bool:
        """See ``PipelineSupport``."""
        return bool(torch_task(root))

    def explain_refusal(self, root: Path) -> str:
        """See ``PipelineSupport``."""
        if architecture := architecture_of(config_if_any(root)):
            return f"its architecture {clean(architecture)} fits no pipeline of transformers"
        return "its config.json names no architecture"
