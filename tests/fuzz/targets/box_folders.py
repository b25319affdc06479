"""The files that describe a folder of images with boxes: COCO's JSON, or YOLO's YAML and labels around a line "==="."""

import json
from pathlib import Path

from agent.foundation.errors import ConfigError
from agent.workers.data.images.coco import read_coco
from agent.workers.data.images.yolo import read_yolo
from tests.fuzz.mutations import mutate_text

REFUSALS = (ConfigError,)
IMAGES = [Path("a.jpg"), Path("val/a.jpg")]
mutate = mutate_text


def seeds():
    image = {"id": 1, "file_name": "a.jpg", "width": 64, "height": 48}
    box = {"image_id": 1, "category_id": 2, "bbox": [1, 2, 3.5, 4], "iscrowd": 0}
    yield json.dumps({"images": [image], "annotations": [box], "categories": [{"id": 2, "name": "cat"}]}).encode()
    for settings in ("names: [cat, dog]\ntrain: .\nval: [val]", "names: {0: &a cat, 1: *a}\nkpt_shape: [1, 2]"):
        yield f"{settings}\nnc: !!int 2\nmade: 2024-01-02\n===\n0 0.5 0.5 0.2 0.2\n1 0.1 0.1 0.9 0.1 0.5 0.9".encode()


def run(data, folder):
    settings, is_yolo, labels = data.partition(b"\n===\n")
    files = {Path("data.yaml"): settings, Path("a.txt"): labels} if is_yolo else {Path("annotations.json"): data}
    for name, content in files.items():
        (folder / name).unlink(missing_ok=True)
        (folder / name).write_bytes(content)
    if not (read_yolo if is_yolo else read_coco)(folder, [*files, *IMAGES], IMAGES).samples:
        raise ConfigError("the folder has no samples")
