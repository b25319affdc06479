"""Writes the folder from which a job fine-tunes a detector: in float32, without timm, and with the job's classes."""

import copy
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from agent.features.pipelines.workers.export.image_models import ImageModel
from agent.features.pipelines.workers.export.original import Unsupported


def add_classes(model: Any, added: Sequence[str]) -> None:
    """Append classes to a detector that is about to be saved. Its own keep their numbers and their weights."""
    config = model.config
    count = model.config.num_labels
    config.id2label = {**config.id2label, **dict(enumerate(added, count))}
    config.label2id = {name: number for number, name in config.id2label.items()}
    # A new model gives only the shapes, because it may tie heads that differ in this one.
    wanted = type(model)(copy.deepcopy(config)).state_dict()
    for name, weights in model.named_parameters():
        if weights.shape != wanted[name].shape:
            known, last = weights.data[:count], weights.data[count:]  # the last is "no object", padding or absent
            new = known.mean(0, keepdim=True)  # unlike random rows, it never outscores the best known class
            weights.data = torch.cat([known, *[new] * len(added), last])


def run(source: str, classes: str) -> str:
    """Write into the working folder, for ``confined_converter``; return the new ones of the ``classes``, as JSON."""
    try:
        original = ImageModel("object-detection", Path(source))
    except Unsupported as error:
        sys.exit(str(error))
    known = {name.casefold() for name in original.settings["labels"]}
    added = [name for name in json.loads(classes) if name.casefold() not in known]
    if added:
        add_classes(original.model, added)
    original.model.save_pretrained(Path.cwd(), save_original_format=False)  # the trainer finds tensors by name
    original.processor.save_pretrained(Path.cwd())
    return json.dumps(added)
