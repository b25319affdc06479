"""Writes the folder from which a job fine-tunes a detector: in float32, without timm, and with the job's classes."""

import copy
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from agent.workers.pipelines.export.image_models import ImageModel
from agent.workers.pipelines.export.original import Unsupported


def with_classes(model: Any, added: Sequence[str]) -> Any:
    """Return the detector with further classes at the end. Its own keep their numbers and what they have learned."""
    config, count = copy.deepcopy(model.config), model.config.num_labels
    config.id2label = {**config.id2label, **dict(enumerate(added, count))}
    config.label2id = {name: number for number, name in config.id2label.items()}
    grown, learned = type(model)(config), model.state_dict()
    for name, new in grown.state_dict().items():
        if (old := learned[name]).shape == new.shape:
            new.copy_(old)
        else:
            new[:count] = old[:count]
            new[count : config.num_labels] = old[:count].mean(0)  # unlike random rows, it outscores no known class
            new[config.num_labels :] = old[count:]  # the row for "no object" or for padding stays the last
    return grown.eval()


def run(source: str, classes: str) -> str:
    """Write into the working folder, for ``confined_converter``; return the new ones of the ``classes``, as JSON."""
    try:
        original = ImageModel("object-detection", Path(source))
    except Unsupported as error:
        sys.exit(str(error))
    known = {name.casefold() for name in original.settings["labels"]}
    added = [name for name in json.loads(classes) if name.casefold() not in known]
    (with_classes(original.model, added) if added else original.model).save_pretrained(Path.cwd())
    original.processor.save_pretrained(Path.cwd())
    return json.dumps(added)
