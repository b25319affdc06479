"""Tiny RT-DETRs and D-FINEs that transformers trains briefly on coloured rectangles, and pycocotools as their judge."""

import numpy as np
import torch
import transformers
from PIL import Image
from pycocotools.coco import COCO
from pycocotools.cocoeval import COCOeval

COLOURS = {"crate": (230, 40, 40), "person": (40, 230, 40), "trolley": (230, 230, 230)}
KNOWN = ("crate", "person")
"""The classes of the detectors."""
_SIZES = {
    **dict.fromkeys(("d_model", "encoder_hidden_dim", "encoder_ffn_dim", "decoder_ffn_dim"), 32),
    **dict.fromkeys(("encoder_attention_heads", "decoder_attention_heads", "decoder_layers"), 2),
    "encoder_in_channels": [32],
    "decoder_in_channels": [32],
    "feat_strides": [8],
    "encode_proj_layers": [0],
    "num_feature_levels": 1,
    "decoder_n_levels": 1,
    "num_queries": 12,
    "num_denoising": 4,
    "freeze_backbone_batch_norms": False,
    "initializer_range": 0.1,
}


def scene(seed, classes=KNOWN):
    """Return a picture with one object of each class, and its label as feedback has it."""
    random = np.random.default_rng(seed)
    pixels, label = random.integers(0, 40, (120, 180, 3), np.uint8), []
    for name, column in zip(classes, random.permutation(3).tolist(), strict=False):
        left, top, width, height = random.integers((0, 0, 34, 30), (14, 75, 46, 44)).tolist()
        left += 60 * column
        pixels[top : top + height, left : left + width] = COLOURS[name]
        label.append({"label": name, "box": [left, top, left + width, top + height]})
    return Image.fromarray(pixels), label


def detector_folder(path, name="RTDetr", steps=0):
    torch.manual_seed(7)
    stages = {"hidden_sizes": [16, 32], "depths": [1, 1], "out_indices": [2]}
    backbone = transformers.RTDetrResNetConfig(embedding_size=16, layer_type="basic", **stages)
    if name == "DFine":
        channels = {"stage_in_channels": [16, 16], "stage_mid_channels": [8, 8], "stage_out_channels": [16, 32]}
        stages |= {"stage_numb_of_layers": [1, 1], "stage_num_blocks": [1, 1], "stage_kernel_size": [3, 3]}
        stages |= {"stage_downsample": [False, True], "stage_downsample_strides": [2, 2]}
        stages |= {"stage_light_block": [False, True], "stem_channels": [3, 8, 16]}
        backbone = transformers.HGNetV2Config(**channels, **stages)
    kind = getattr(transformers, f"{name}ForObjectDetection")
    model = kind(kind.config_class(backbone_config=backbone, id2label=dict(enumerate(KNOWN)), **_SIZES))
    processor = transformers.RTDetrImageProcessorPil(size={"height": 24, "width": 32})
    for layer in model.modules():
        if isinstance(layer, torch.nn.BatchNorm2d):
            layer.reset_parameters()  # transformers begins near 0, which takes many more steps
    optimizer = torch.optim.AdamW(model.parameters())
    for step in range(steps):
        optimizer.param_groups[0]["lr"] = 5e-3 * (1 - step / steps)
        images, labels = zip(*(scene([step, number]) for number in range(12)), strict=True)
        annotations = [{"image_id": 0, "annotations": [*map(_annotation, label)]} for label in labels]
        model(**processor(images=[*images], annotations=annotations, return_tensors="pt")).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
        optimizer.zero_grad()
    model.save_pretrained(path)
    processor.save_pretrained(path)
    return path


def _annotation(found):
    left, top, right, bottom = box.values() if isinstance(box := found["box"], dict) else box
    width, height = right - left, bottom - top
    return {"bbox": [left, top, width, height], "area": width * height, "category_id": [*COLOURS].index(found["label"])}


def coco_metrics(labels, answers, classes):
    """Judge the answers of a pipeline by the labels of ``scene``."""
    truth, boxes = COCO(), [(at, box) for at, label in enumerate(labels) for box in label]
    truth.dataset = {
        "images": [{"id": at} for at in range(len(labels))],
        "categories": [{"id": [*COLOURS].index(name)} for name in classes],
        "annotations": [
            _annotation(box) | {"id": number, "image_id": at, "iscrowd": 0} for number, (at, box) in enumerate(boxes, 1)
        ],
    }
    truth.createIndex()
    found = [box | _annotation(box) | {"image_id": at} for at, answer in enumerate(answers) for box in answer]
    evaluation = COCOeval(truth, truth.loadRes(found), "bbox")
    evaluation.evaluate()
    evaluation.accumulate()
    evaluation.summarize()
    return dict(zip(("map", "map_50", "map_75", "mar_100"), evaluation.stats[[0, 1, 2, 8]], strict=True))
