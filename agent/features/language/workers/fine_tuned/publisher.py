"""Lets a job publish with ``publish_as = "language"``."""

import mmap
from pathlib import Path

from agent.features.language.logic.decoder_architectures import ARCHITECTURES
from agent.features.language.workers.convert.decoder_shape import NotSupported, read_shape
from agent.logic.training.trainer_messages import CheckReply
from agent.workers.training.hugging_face.fine_tuned import FineTuned
from agent.workers.training.hugging_face.publishing import Evaluate, MergingPublisher


class GeneratorPublisher(MergingPublisher):
    """For models like Llama."""

    def explain_refusal(self, model: FineTuned) -> str:
        """See ``MergingPublisher``."""
        try:
            read_shape({**model.inner.config.to_dict(), "architectures": [type(model.inner).__name__]})
        except NotSupported as error:
            return f"{error}; sites convert {', '.join(sorted({*ARCHITECTURES.values()}))}"
        return ""

    def explain_tokenizer_refusal(self, model: FineTuned) -> str:
        """See ``MergingPublisher``."""
        from agent.features.language.workers.fine_tuned.conversion import try_tokenizer  # noqa: PLC0415 - it needs transformers

        return try_tokenizer(model)

    def convert(self, model: FineTuned, merged: Path, converted: Path) -> tuple[bytes, Path]:  # noqa: ARG002 - saved in merged
        """See ``MergingPublisher``."""
        from agent.features.language.workers.fine_tuned.conversion import convert_generator  # noqa: PLC0415 - it needs transformers

        return convert_generator(merged, converted)

    def check(self, model: FineTuned, graph: bytes, weights: mmap.mmap, evaluate: Evaluate) -> CheckReply:
        """See ``MergingPublisher``."""
        from agent.features.language.workers.fine_tuned.published_check import generates_alike  # noqa: PLC0415 - it needs transformers

        return CheckReply(generates_alike(model, graph, weights, evaluate))
