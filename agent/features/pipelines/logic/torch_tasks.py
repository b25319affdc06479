"""The pipelines that sites run with transformers itself: which models fit them, and what requests may send.

transformers takes a text in the place of a picture or a recording for an address to fetch. It also passes unknown
options on to other code. So a pipeline gets only the fields that are listed here, each decoded by its kind.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal

SETTINGS_FILE: Final = re.compile(r"(?!adapter_)\w[\w.-]*\.(json|txt|model|spm|codes|jinja)")
"""The names that the files beside the weights may have. Python imports none of them."""
SETTINGS_BYTES_MAX: Final = 128 << 20
"""Of all these files in base64. The largest tokenizers have 35 MB."""


@dataclass(frozen=True, slots=True)
class TorchTask:
    """One row of ``TORCH_TASKS``; ``workers/torch_pipelines/fields.py`` has the kinds of the fields."""

    architectures: str
    """A pattern for the end of the architecture's name."""
    inputs: str
    """The fields that a request must have, with spaces between them."""
    options: str = ""
    key: str = ""
    """A pattern for a key that ``config.json`` must have, where the architecture's name does not tell enough."""
    form: Literal["arguments", "object", "list", "chat"] = "arguments"
    """How the pipeline takes several inputs."""
    returns_sound: bool = False
    packages: tuple[str, ...] = ()


_BEST: Final = "top_k function_to_apply"
_GENERATION: Final = "max_new_tokens do_sample temperature top_p num_beams return_full_text"
_GENERATOR: Final = "ForConditionalGeneration|ForCausalLM|LMHeadModel"
_PICTURES: Final = "image_size|num_channels|pretrained_cfg"
TORCH_TASKS: Final = {
    "audio-classification": TorchTask(
        "For(Audio|Sequence)Classification", "audio", _BEST, "conv_dim|num_mel_bins|feature_projection_input_dim"
    ),
    "automatic-speech-recognition": TorchTask(
        "ForCTC|ForTDT|ForSpeechToText|SpeechEncoderDecoderModel|(Whisper|Moonshine|Speech2Text).*Generation",
        "audio",
        "return_timestamps chunk_length_s language task num_beams",
    ),
    "text-to-audio": TorchTask(
        "(Vits|Bark)Model|WithHifiGan|(Musicgen.*|Csm|Dia)ForConditionalGeneration", "text", returns_sound=True
    ),
    "text-classification": TorchTask(
        "ForSequenceClassification", "text", f"text_pair truncation {_BEST}", form="object"
    ),
    "zero-shot-classification": TorchTask(
        "ForSequenceClassification", "text candidate_labels", "hypothesis_template multi_label"
    ),
    "token-classification": TorchTask("ForTokenClassification", "text", "aggregation_strategy ignore_labels stride"),
    "table-question-answering": TorchTask("TapasForQuestionAnswering", "table query", packages=("pandas",)),
    "document-question-answering": TorchTask("LayoutLM.*ForQuestionAnswering", "image question word_boxes", "top_k"),
    "fill-mask": TorchTask("ForMaskedLM", "text", "top_k targets"),
    "image-classification": TorchTask("ForImageClassification.*", "image", _BEST),
    "image-segmentation": TorchTask(
        "Segmentation", "image", "subtask threshold mask_threshold overlap_mask_area_threshold"
    ),
    "zero-shot-object-detection": TorchTask(
        "ForObjectDetection", "image candidate_labels", "threshold top_k", "text_config"
    ),
    "object-detection": TorchTask("ForObjectDetection", "image", "threshold"),
    "depth-estimation": TorchTask("ForDepthEstimation", "image"),
    "video-classification": TorchTask("ForVideoClassification", "video", _BEST, packages=("av", "torchvision")),
    "keypoint-matching": TorchTask("ForKeypointMatching", "image second_image", "threshold", form="list"),
    "mask-generation": TorchTask(
        "Model",
        "image",
        "points_per_crop pred_iou_thresh stability_score_thresh",
        "mask_decoder_config",
        packages=("torchvision",),
    ),
    "image-text-to-text": TorchTask(
        f"{_GENERATOR}|VisionEncoderDecoderModel", "image", f"text {_GENERATION}", "vision_config|encoder", "chat"
    ),
    "any-to-any": TorchTask(_GENERATOR, "text", f"image audio {_GENERATION}", "(audio|vision|thinker)_config", "chat"),
    "text-generation": TorchTask("ForCausalLM|LMHeadModel", "text", _GENERATION),
    "decision": TorchTask("ForDecision", "state questions", form="object"),
    "zero-shot-image-classification": TorchTask(
        "Model", "image candidate_labels", "hypothesis_template", "vision_config"
    ),
    "zero-shot-audio-classification": TorchTask(
        "Model", "audio candidate_labels", "hypothesis_template", "audio_config"
    ),
    "image-feature-extraction": TorchTask("Model|ForPreTraining|ForImageClassification", "image", "pool", _PICTURES),
    "feature-extraction": TorchTask("Model|ForPreTraining|ForMaskedLM", "text", "truncation", "vocab_size"),
}
"""By transformers' name of the task. A push without ``--task`` takes the first that fits the model."""


def fitting_torch_tasks(architecture: str, config: Mapping[str, Any]) -> list[str]:
    """Return the tasks that the model with this ``config.json`` seems to be for."""
    if "pretrained_cfg" in config and not architecture:  # as timm writes it
        architecture = "TimmWrapperForImageClassification" if config.get("num_classes") else "TimmWrapperModel"
    return [
        name
        for name, task in TORCH_TASKS.items()
        if re.search(f"({task.architectures})$", architecture)
        and (not task.key or any(re.fullmatch(task.key, key) for key in config))
    ]


def further_packages(name: str, config: Mapping[str, Any]) -> list[str]:
    """Return what a site needs for this task and model beside ``TRANSFORMERS.packages``."""
    task = TORCH_TASKS[name]
    packages = {*task.packages}
    if "audio" in f"{task.inputs} {task.options}".split():
        packages.add("av")
    if _uses_timm(config):
        packages |= {"timm", "torchvision"}
    return sorted(packages)


def _uses_timm(config: Mapping[str, Any]) -> bool:
    if "pretrained_cfg" in config or config.get("use_timm_backbone") or "timm" in str(config.get("model_type")):
        return True
    return any(_uses_timm(part) for part in config.values() if isinstance(part, dict))
