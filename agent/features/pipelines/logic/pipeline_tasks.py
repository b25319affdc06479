"""The tasks of transformers' pipelines that a push converts and sites serve."""

from dataclasses import dataclass
from typing import Final

ENTAILMENT: Final = "entail"
"""How a model for natural language inference begins the name of the class "the first text implies the second"."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PipelineTask:
    """One row of ``TASKS``. It names classes instead of importing them, because some need optional packages."""

    architectures: tuple[str, ...]
    """How the name of a fitting architecture in ``config.json`` ends."""
    pipeline: str
    """The class that answers at a site, as ``module:Class`` in ``agent.features.pipelines.workers``."""
    original: str = "text_models:TextModel"
    """The class that exports the model, in ``agent.features.pipelines.workers.export``."""
    model_class: str = ""
    """The class of transformers with which ``TextModel`` loads the model."""
    packages: tuple[str, ...] = ()
    """Optional packages that it needs, by the names of their modules."""
    label: str = ""
    """One of the model's labels must begin with this, in upper or lower case."""


TASKS: Final = {
    "text-classification": PipelineTask(
        architectures=("ForSequenceClassification",),
        pipeline="classification:TextClassification",
        model_class="AutoModelForSequenceClassification",
    ),
    "zero-shot-classification": PipelineTask(
        architectures=("ForSequenceClassification",),
        pipeline="zero_shot:ZeroShotClassification",
        model_class="AutoModelForSequenceClassification",
        label=ENTAILMENT,
    ),
    "token-classification": PipelineTask(
        architectures=("ForTokenClassification",),
        pipeline="named_entities:NamedEntities",
        model_class="AutoModelForTokenClassification",
    ),
    "question-answering": PipelineTask(
        architectures=("ForQuestionAnswering",),
        pipeline="question_answering:QuestionAnswering",
        model_class="AutoModelForQuestionAnswering",
    ),
    "image-classification": PipelineTask(
        architectures=("ForImageClassification", "ForImageClassificationWithTeacher"),
        pipeline="images:ImageClassification",
        original="image_models:ImageModel",
        packages=("PIL",),
    ),
    "object-detection": PipelineTask(
        architectures=("ForObjectDetection",),
        pipeline="images:ObjectDetection",
        original="image_models:ImageModel",
        packages=("PIL",),
    ),
    "automatic-speech-recognition": PipelineTask(
        architectures=("WhisperForConditionalGeneration",),
        pipeline="whisper:Whisper",
        original="whisper_model:WhisperModel",
        packages=("av",),
    ),
}
"""By transformers' name of the task. A push without ``--task`` takes the first that fits the model."""
SIGMOID_DETECTION: Final = "object-detection with RT-DETR's scores"
REDUCIBLE: Final = ("image-classification", "object-detection")
"""The tasks that can be pushed with reduced decoding."""
REDUCED: Final = ", with reduced decoding"
"""Follows the name of the task in the file of such a model."""
VARIANTS: Final = {
    SIGMOID_DETECTION: "object-detection",
    SIGMOID_DETECTION + REDUCED: "object-detection",
    **{task + REDUCED: task for task in REDUCIBLE},
}
"""What a model's file names in place of a task, so that sites refuse it if they would ignore one of its settings."""
UNSIGNED_INT8: Final = "unsigned int8"
"""The precision that ``--precision int8`` gave these tasks in 0.3."""
