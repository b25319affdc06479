"""Fine-tunes an object detector of transformers: Atoll's recipe ``detector``.

The detector is in the folder ``base``, and ``classes.json`` lists the classes that are labelled in the frames. This
file travels with the job and imports nothing of Atoll, so that a standing job outlasts upgrades.
"""

import io
import json
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import torch
from pycocotools.coco import COCO
from pycocotools.cocoeval import COCOeval
from torch import Tensor, nn
from transformers import AutoConfig, AutoModelForObjectDetection
from transformers.loss.loss_for_object_detection import box_iou
from transformers.models.auto.image_processing_auto import AutoImageProcessor

BACKBONE_RATE, WEIGHT_DECAY, GRADIENT_NORM_MAX = 0.1, 1e-4, 0.1
"""DETR's values. The first is a share of the learning rate."""
KEPT_SCORE_MIN = 0.4
"""From this score, a stream counts the base's box by default, so it stands in for a missing label."""
SAME_OBJECT_OVERLAP = 0.7
"""A box of the base that overlaps a labelled one so much is that object under a wrong name."""
STATISTICS = {"map": 0, "map_50": 1, "map_75": 2, "mar_100": 8}
"""The places of the metrics in ``COCOeval.stats``."""

Boxes = dict[str, Tensor]
"""``boxes`` as corners in pixels, ``labels`` as the model numbers them, and in answers ``scores``."""


class Frames:
    """Labelled frames."""

    def __init__(self, samples: Any) -> None:
        self._samples = samples
        self.processor = AutoImageProcessor.from_pretrained("base", backend="pil")
        names = AutoConfig.from_pretrained("base").id2label
        numbers = {name.casefold(): at for at, name in names.items()} | {name: at for at, name in names.items()}
        classes = json.loads(Path("classes.json").read_bytes())
        self.labelled = torch.tensor([numbers.get(name, numbers.get(name.casefold(), -1)) for name in classes])
        """The model's number for each of the job's classes; -1 for the one that stands for all others."""
        self.unlabelled = torch.tensor(sorted({*names} - {*self.labelled.tolist()}))
        self.of_base: dict[int, Boxes] = {}
        """By frame, the base's boxes of the ``unlabelled`` classes."""

    def __len__(self) -> int:
        """Return the number of frames."""
        return len(self._samples)

    def __getitem__(self, index: int) -> tuple[Tensor, Boxes]:
        """Return a frame and its labels."""
        image, target = self._samples[index]
        labels = self.labelled[target["labels"]]
        return image, {"boxes": target["boxes"][labels >= 0], "labels": labels[labels >= 0]}

    def pixels(self, image: Tensor) -> Any:
        """Return the model's input."""
        return self.processor(images=[image], input_data_format="channels_first", return_tensors="pt")["pixel_values"]

    @torch.no_grad()
    def detect(self, detector: Any, image: Tensor, threshold: float) -> Boxes:
        """Return what a detector finds."""
        outputs = detector(pixel_values=self.pixels(image).to(detector.device))
        (found,) = self.processor.post_process_object_detection(outputs, threshold, [image.shape[1:]])
        return {key: values.cpu() for key, values in found.items()}


def model() -> Any:
    """Return the base."""
    return AutoModelForObjectDetection.from_pretrained("base", dtype=torch.float32)


def load(table: Any) -> Frames:
    """Return the frames of a data set."""
    if "boxes" not in table:
        raise ValueError("the dataset has no boxes; collect a detector's frames, or bind a COCO or YOLO directory")
    return Frames(table.dataset())


def train(detector: Any, frames: Frames, epochs: int, batch: int, learning_rate: float) -> None:
    """Train with AdamW. Frames go through the model singly, so they need no padding and little memory."""
    _label_other_classes(frames)
    for layer in detector.to(_device()).train().modules():
        if isinstance(layer, nn.BatchNorm2d):  # the statistics of one frame are not those that it is served with
            layer.eval()
    backbone = [weights for name, weights in detector.named_parameters() if "backbone" in name]
    rest = [weights for name, weights in detector.named_parameters() if "backbone" not in name]
    groups: list[dict[str, Any]] = [{"params": rest}, {"params": backbone, "lr": learning_rate * BACKBONE_RATE}]
    optimizer = torch.optim.AdamW(groups, learning_rate, weight_decay=WEIGHT_DECAY)
    for _ in range(epochs):
        for indices in torch.split(torch.randperm(len(frames)), batch):
            for index in indices.tolist():
                (_loss(detector, frames, index) / len(indices)).backward()
            nn.utils.clip_grad_norm_(detector.parameters(), GRADIENT_NORM_MAX)
            optimizer.step()
            optimizer.zero_grad()


def _label_other_classes(frames: Frames) -> None:
    """Let the base label the classes that nobody else does. The model would otherwise learn to overlook them."""
    if not len(frames.unlabelled) or len(frames.of_base) == len(frames):
        return
    with torch.random.fork_rng([]):  # a restarted trainer does this again, and must draw the same numbers afterwards
        base = model().to(_device())
    for index in range(len(frames)):
        image, target = frames[index]
        found = frames.detect(base, image, KEPT_SCORE_MIN)
        is_labelled = (box_iou(found["boxes"], target["boxes"])[0] > SAME_OBJECT_OVERLAP).any(1)
        kept = torch.isin(found["labels"], frames.unlabelled) & ~is_labelled
        frames.of_base[index] = {key: found[key][kept] for key in target}


def _loss(detector: Any, frames: Frames, index: int) -> Any:
    image, target = frames[index]
    for key, values in frames.of_base.get(index, {}).items():
        target[key] = torch.cat([target[key], values])
    height, width = image.shape[1:]
    starts, ends = (target["boxes"].float() / torch.tensor([width, height] * 2)).clamp(0, 1).tensor_split(2, 1)
    boxes = torch.hstack([(starts + ends) / 2, ends - starts])
    has_area = (ends > starts).all(1)
    device = detector.device
    labels = {"boxes": boxes[has_area].to(device), "class_labels": target["labels"][has_area].to(device)}
    return detector(pixel_values=frames.pixels(image).to(device), labels=[labels]).loss


def evaluate(detector: Any, frames: Frames) -> dict[str, float]:
    """Return COCO's metrics for the labelled classes; none if no frame has a box."""
    detector.to(_device())
    truths = []
    answers = []
    for index in range(len(frames)):
        image, target = frames[index]
        found = frames.detect(detector, image, 0.0)
        truths.append(target)
        answers.append(found | {"boxes": found["boxes"].trunc()})  # requests get whole pixels
    if not (classes := {label for target in truths for label in target["labels"].tolist()}):
        return {}
    with redirect_stdout(io.StringIO()):
        evaluation = COCOeval(_as_coco(truths, classes), _as_coco(answers, classes), "bbox")
        evaluation.evaluate()
        evaluation.accumulate()
        evaluation.summarize()
    return {name: float(evaluation.stats[place]) for name, place in STATISTICS.items()}


def _as_coco(frames: list[Boxes], classes: set[int]) -> Any:
    annotations: list[dict[str, Any]] = []
    for index, frame in enumerate(frames):
        columns = frame["boxes"], frame["labels"], frame.get("scores", torch.ones(len(frame["labels"])))
        for (left, top, right, bottom), label, score in zip(*(column.tolist() for column in columns), strict=True):
            if label in classes:
                width = right - left
                height = bottom - top
                ids = {"id": len(annotations) + 1, "image_id": index, "category_id": label}  # 0 means "no match"
                box = {"bbox": [left, top, width, height], "area": width * height, "score": score, "iscrowd": 0}
                annotations.append(ids | box)
    coco = COCO()
    coco.dataset = {
        "images": [{"id": index} for index in range(len(frames))],
        "categories": [{"id": label} for label in classes],
        "annotations": annotations,
    }
    coco.createIndex()
    return coco


def _device() -> str:
    return "cuda" if torch.cuda.is_available() else "cpu"
