"""Lets a job publish with ``publish_as = "pipeline"``."""

import logging
import mmap
import warnings
from pathlib import Path

from agent.logic.training.trainer_messages import CheckReply
from agent.workers.training.hugging_face.fine_tuned import FineTuned
from agent.workers.training.hugging_face.publishing import Classify, Evaluate, MergingPublisher


class PipelinePublisher(MergingPublisher):
    """For text classifiers and detectors."""

    def convert(self, model: FineTuned, merged: Path, converted: Path) -> tuple[bytes, Path]:
        """See ``MergingPublisher``."""
        from agent.features.language.workers.convert.graph_writer import DATA  # noqa: PLC0415 - it loads ONNX
        from agent.features.pipelines.workers.export import conversion  # noqa: PLC0415 - it needs transformers

        task = "object-detection" if model.is_detector else "text-classification"
        converted.mkdir()
        logging.getLogger("torch.onnx").setLevel(logging.ERROR)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # the exporter warns about its own code
            original = conversion.convert(task, merged, converted)
        conversion.compare(original, conversion.load_converted(converted))
        return (converted / conversion.GRAPH).read_bytes(), converted / DATA

    def check(self, model: FineTuned, graph: bytes, weights: mmap.mmap, evaluate: Evaluate) -> CheckReply:
        """See ``MergingPublisher``."""
        from agent.features.pipelines.workers.fine_tuned import published_check  # noqa: PLC0415 - it needs transformers

        return published_check.check_pipeline(model, graph, weights, evaluate)

    def open_classifier(self, file: mmap.mmap) -> Classify:
        """See ``MergingPublisher``."""
        from agent.features.pipelines.workers.fine_tuned.served_model import open_classifier  # noqa: PLC0415 - it loads ONNX Runtime

        return open_classifier(file)
