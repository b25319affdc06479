"""Exports models that classify images or find objects in them."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from PIL import Image
from transformers import AutoModelForImageClassification, AutoModelForObjectDetection
from transformers.models.auto.image_processing_auto import AutoImageProcessor

from agent.features.pipelines.logic.pipeline_tasks import SIGMOID_DETECTION
from agent.features.pipelines.workers.export.original import (
    NamedOutputs,
    Original,
    Pair,
    Unsupported,
    label_settings,
    load_model,
    traced,
)
from agent.features.pipelines.workers.export.timm_backbone import load_without_timm
from agent.features.pipelines.workers.images import pixel_values
from agent.features.pipelines.workers.pipeline import Pipeline

PROCESSORS: Final = {
    "image-classification": (
        "Beit",
        "Bit",
        "CLIP",
        "ConvNext",
        "DeiT",
        "MobileNetV1",
        "MobileNetV2",
        "Pvt",
        "Segformer",
        "Siglip",
        "ViT",
    ),
    "object-detection": ("Detr", "RTDetr", "Yolos"),
}
"""The image processors of transformers whose steps sites have; for detectors, also those after the model."""
CROPPED_BELOW: Final = 384
"""ConvNeXt's processor crops images of a smaller size, and squeezes others."""
YOLOS_MULTIPLE: Final = 16
TRIED_SIZES: Final = ((333, 250), (97, 203))
PROPOSALS: Final = "proposals"
"""A further output of RT-DETR and D-FINE: the score of each place in the picture. The best places become queries."""


def image_settings(task: str, processor: Any) -> dict[str, Any]:
    """Return the steps of an image processor, for ``pixel_values``.

    Raises:
        Unsupported: it has other steps.
    """
    name = type(processor).__name__.removesuffix("ImageProcessorPil")
    if name not in PROCESSORS[task]:
        known = ", ".join(PROCESSORS[task])
        raise Unsupported(f"its image processor is {name}, and sites have those of {known}")
    if processor.do_pad and processor.pad_size:
        raise Unsupported("its image processor has a pad_size")
    size = {key: value for key, value in dict(processor.size or {}).items() if value}
    known_sizes = ({"height", "width"}, {"shortest_edge"}, {"shortest_edge", "longest_edge"})
    if not processor.do_resize or size.keys() not in known_sizes:
        wrong = f"the size {size}" if processor.do_resize else "no do_resize"
        raise Unsupported(f"its image processor has {wrong}")
    crops = []
    if name == "ConvNext":
        edge = size["shortest_edge"]
        size = {"width": edge, "height": edge}
        if edge < CROPPED_BELOW:
            size, crops = {"shortest_edge": int(edge / processor.crop_pct)}, [(edge, edge)]
    if processor.do_center_crop and task == "image-classification":
        crops.append((processor.crop_size.width, processor.crop_size.height))
    if not crops and size.keys() == {"shortest_edge"}:
        raise Unsupported("its image processor neither crops images nor has a longest_edge")
    return {
        "size": size,
        "multiple": YOLOS_MULTIPLE if name == "Yolos" else 1,
        "crops": crops,
        "resample": int(Image.Resampling.BILINEAR if processor.resample is None else processor.resample),
        "scale": processor.rescale_factor if processor.do_rescale else 1,
        "mean": processor.image_mean if processor.do_normalize else 0,
        "deviation": processor.image_std if processor.do_normalize else 1,
        **({"task": SIGMOID_DETECTION, "scores_each_class": True} if name == "RTDetr" else {}),
    }


class ImageModel(Original):
    """A model with an image processor."""

    def __init__(self, task: str, folder: Path) -> None:
        """Load it.

        Raises:
            Unsupported: its images are prepared in a way that sites do not have.
        """
        self.processor = AutoImageProcessor.from_pretrained(
            folder, local_files_only=True, trust_remote_code=False, backend="pil"
        )
        self.settings = image_settings(task, self.processor)
        if task == "object-detection":
            self._outputs = ["logits", "pred_boxes"]
            self.model = load_without_timm(folder) or load_model(AutoModelForObjectDetection, folder)
        else:
            self._outputs = ["logits"]
            self.model = load_model(AutoModelForImageClassification, folder)
        if (channels := getattr(self.model.config, "num_channels", len("RGB"))) != len("RGB"):
            raise Unsupported(f"its num_channels is {channels}, and images are read as RGB")
        self.settings |= label_settings(self.model.config)

    def graphs(self) -> list[Any]:
        """Export it for one image."""
        example = torch.from_numpy(pixel_values(made_up_picture(400, 300), self.settings))
        is_fixed = self.settings["crops"] or "width" in self.settings["size"]
        free = {} if is_fixed else {"pixel_values": {2: "height", 3: "width"}}
        module, outputs = NamedOutputs(self.model, ["pixel_values"], self._outputs), self._outputs
        if _proposal_head(self.model) is not None:
            module = _WithProposals(self.model, ["pixel_values"], [*outputs, "enc_outputs_class"])
            outputs = [*outputs, PROPOSALS]
        return [traced(module, {"pixel_values": example}, outputs, free)]

    def pairs(self, pipeline: Pipeline) -> Iterator[Pair]:
        """Compare a wide and a tall image."""
        for size in TRIED_SIZES:
            image = made_up_picture(*size)
            given = self.processor(images=[image], return_tensors="pt")
            values = pixel_values(image, pipeline.settings)
            yield "pixels", values, given["pixel_values"]
            yield from output_pairs(pipeline.run({"pixel_values": values}), self.model, given)


class _WithProposals(NamedOutputs):
    def forward(self, *inputs: torch.Tensor) -> list[torch.Tensor]:
        *outputs, by_class = super().forward(*inputs)
        return [*outputs, by_class.amax(-1)]


def output_pairs(found: Sequence[Any], model: Any, given: Mapping[str, Any]) -> list[Pair]:
    """Run the model on ``given``, and pair its outputs with those that its exported graph has ``found``.

    Rounding decides between proposals with nearly equal scores, and so changes the queries and their order. The scores
    of the proposals are therefore compared first, and the model goes on with the graph's choice.
    """
    pairs: list[Pair] = []

    def choose_alike(_head: Any, _inputs: Any, by_class: torch.Tensor) -> torch.Tensor:
        pairs.append((PROPOSALS, found[-1], by_class.amax(-1)))
        ranks = np.argsort(-found[-1], kind="stable").argsort()  # among equals, ONNX's TopK takes the first
        return -torch.from_numpy(ranks).to(by_class)[..., None].expand_as(by_class)

    head = _proposal_head(model)
    with torch.no_grad(), nullcontext() if head is None else head.register_forward_hook(choose_alike):
        wanted = model(**given)
    pairs.append(("scores", found[0], wanted["logits"]))
    return [*pairs, ("boxes", found[1], wanted["pred_boxes"])] if found[1:] else pairs


def _proposal_head(model: Any) -> Any:
    return getattr(getattr(model, "model", None), "enc_score_head", None)


def made_up_picture(width: int, height: int) -> Image.Image:
    """Return patches of color, whose sharp edges tell the ways of resizing apart."""
    colors = np.random.default_rng(21).integers(0, 256, (7, 9, 3), np.uint8)
    return Image.fromarray(colors).resize((width, height), Image.Resampling.NEAREST)
