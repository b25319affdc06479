"""What the conversions of language models ask about pipelines, whose models come in the same kind of folder."""

# ruff: noqa: ARG002 - the subclass uses the arguments

from pathlib import Path

from agent.cli.models.hugging_face.model_downloads import LACKS_FEATURE


class PipelineSupport:
    """Knows no pipeline. A feature replaces it."""

    embedding_rounder = ""
    """The module that rounds an embedding model to int8, as it rounds pipelines; empty if there is none."""

    def is_converted(self, root: Path) -> bool:
        """Whether the model in a folder is converted for a pipeline."""
        return False

    def runs_unconverted(self, root: Path) -> bool:
        """Whether transformers itself has a pipeline for the model in a folder."""
        return False

    def explain_refusal(self, root: Path) -> str:
        """Return why neither is so."""
        return LACKS_FEATURE
