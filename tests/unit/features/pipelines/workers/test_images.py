"""Images are prepared, classified and searched as by transformers."""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import sklearn.datasets
import torch
import transformers
from PIL import Image

from agent.features.pipelines.logic.pipeline_tasks import TASKS
from agent.features.pipelines.workers.export.conversion import compare
from agent.features.pipelines.workers.export.image_models import PROCESSORS, ImageModel, image_settings
from agent.features.pipelines.workers.export.original import Unsupported
from agent.features.pipelines.workers.images import ObjectDetection, pixel_values
from agent.features.pipelines.workers.pipeline import SETTINGS
from agent.foundation.errors import UsageError
from tests.effort import only_first
from tests.small_detectors import detector_folder, scene
from tests.unit.workers.small_pipelines import (
    SIZES,
    asked,
    collected,
    converted,
    image_folder,
    labels,
    like,
    photograph,
)

pytestmark = pytest.mark.slow

CLASSIFY, DETECT = "image-classification", "object-detection"
PATHS = sorted(Path(sklearn.datasets.__file__).with_name("images").glob("*.jpg"))
BOUNDED = {"size": {"shortest_edge": 64, "longest_edge": 100}}
STEPS = [
    *((CLASSIFY, name, {}) for name in PROCESSORS[CLASSIFY]),
    *((DETECT, name, BOUNDED) for name in PROCESSORS[DETECT]),
    (CLASSIFY, "ConvNext", {"size": {"shortest_edge": 224}, "crop_pct": 0.9}),
    (CLASSIFY, "ViT", {"size": {"height": 30, "width": 50}, "do_normalize": False, "resample": 0}),
    (
        CLASSIFY,
        "DeiT",
        {"size": {"height": 21, "width": 50}, "crop_size": {"height": 32, "width": 35}, "do_rescale": False},
    ),
    (DETECT, "Detr", {"size": 64, "max_size": 100}),
]
DETECTORS = {
    "Yolos": {**SIZES, "image_size": [64, 96], "num_detection_tokens": 12},
    "Detr": {
        "d_model": 16,
        "encoder_layers": 1,
        "decoder_layers": 1,
        "encoder_attention_heads": 2,
        "decoder_attention_heads": 2,
        "encoder_ffn_dim": 16,
        "decoder_ffn_dim": 16,
        "num_queries": 12,
        "init_std": 0.4,
        "backbone_config": transformers.ResNetConfig(
            embedding_size=4, hidden_sizes=[8], depths=[1], layer_type="basic"
        ),
    },
}


def processor(name: str, **options: Any) -> Any:
    return getattr(transformers, f"{name}ImageProcessorPil")(**options)


@pytest.mark.parametrize(("task", "name", "options"), STEPS)
def test_the_pixels_are_those_of_the_image_processor(task: str, name: str, options: dict) -> None:
    theirs = processor(name, **options)
    settings, picture = image_settings(task, theirs), photograph()
    drawn = np.random.default_rng(7).integers(50, 130, (60 if task == DETECT else 2, 2)).tolist()
    for size in ((64, 64), (64, 101), (101, 64), (51, 200), *drawn):
        image = picture.crop((200, 200, 200 + size[0], 200 + size[1]))
        wanted = theirs(images=image, return_tensors="np")["pixel_values"]
        np.testing.assert_allclose(pixel_values(image, settings), wanted, atol=1e-4, rtol=1e-6)


@pytest.mark.parametrize(
    ("task", "name", "options", "told"),
    [
        (CLASSIFY, "MobileViT", {}, "its image processor is MobileViT, and sites have those of Beit"),
        (DETECT, "DeformableDetr", {}, "its image processor is DeformableDetr"),
        (DETECT, "Detr", {"pad_size": {"height": 9, "width": 9}}, "has a pad_size"),
        (DETECT, "Detr", {"size": {"max_height": 9, "max_width": 9}}, "has the size"),
        (CLASSIFY, "ViT", {"do_resize": False}, "has no do_resize"),
        (CLASSIFY, "CLIP", {"do_center_crop": False}, "neither crops"),
    ],
)
def test_other_steps_are_refused(task: str, name: str, options: dict, told: str) -> None:
    with pytest.raises(Unsupported, match=told):
        image_settings(task, processor(name, **options))


@pytest.mark.parametrize(("task", "name"), [(CLASSIFY, "CLIP"), (DETECT, "Detr")])
def test_a_thread_of_an_image_is_refused(task: str, name: str) -> None:
    with pytest.raises(UsageError, match="too narrow"):
        pixel_values(Image.new("L", (1, 60_000)), image_settings(task, processor(name)))


def test_an_image_is_classified_as_by_transformers(tmp_path: Path) -> None:
    folder = image_folder(
        tmp_path,
        "ViTForImageClassification",
        processor("ViT", size={"height": 32, "width": 32}),
        image_size=32,
        **SIZES,
        **labels(*"abcdefg"),
    )
    ours, theirs = converted(CLASSIFY, folder), transformers.pipeline(CLASSIFY, str(folder))
    for mode, options in (("RGB", {}), ("P", {"top_k": 99}), ("LA", {"function_to_apply": "none"})):
        image = photograph().convert(mode)
        assert ours.answer(image, **options) == like(theirs(image, **options))
    files = [("image", path.read_bytes()) for path in PATHS]
    assert asked(ours, files=files) == like(theirs([*map(str, PATHS)]))
    ((picture, label),) = collected(ours, files=files[:1])
    assert (picture.content, label) == (files[0][1], theirs(str(PATHS[0]))[0]["label"])
    with pytest.raises(UsageError, match="at index 2 of the list: input 'image' is not a complete, undamaged JPEG"):
        asked(ours, files=[*files, ("image", files[0][1][:50])])


@pytest.mark.parametrize("name", only_first(1, [*DETECTORS][:2]))
def test_objects_are_found_as_by_transformers(tmp_path: Path, name: str) -> None:
    folder = image_folder(
        tmp_path, f"{name}ForObjectDetection", processor(name, **BOUNDED), **DETECTORS[name], **labels(*"abc")
    )
    ours, theirs = converted(DETECT, folder), transformers.pipeline(DETECT, str(folder))
    for image in (photograph(), photograph("flower.jpg").crop((0, 0, 200, 400))):
        every = theirs(image, threshold=0.0)
        assert ours.answer(image, threshold=0.0) == like(every)
        threshold = float(np.mean([entry["score"] for entry in every]))
        assert ours.answer(image, threshold=threshold) == like(theirs(image, threshold=threshold))
    found = asked(ours, files=[("image", path.read_bytes()) for path in PATHS], data={"threshold": "0"})
    assert found == like(theirs([*map(str, PATHS)], threshold=0.0))
    kept = collected(ours, files=[("image", path.read_bytes()) for path in PATHS], data={"threshold": "0"})
    assert [type(label) for _, label in kept] == [list, list]


@pytest.mark.prove
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", ["RTDetr", "RTDetrV2", "DFine"])
def test_a_briefly_trained_real_time_detector_answers_as_in_transformers(tmp_path: Path, name: str) -> None:
    folder = detector_folder(tmp_path, name, steps=20)
    ours, theirs = converted(DETECT, folder), transformers.pipeline(DETECT, str(folder))
    for image in (scene(1)[0], scene(2)[0].resize((90, 200))):
        every = theirs(image, threshold=0.0)
        assert ours.answer(image, threshold=0.0) == like(every)
        threshold = float(np.mean([found["score"] for found in every]))
        assert ours.answer(image, threshold=threshold) == like(theirs(image, threshold=threshold))
    changed = ImageModel(DETECT, folder)
    changed.model.model.enc_score_head.bias.data += 0.1
    with pytest.raises(Unsupported, match="the proposals at a site would differ"):
        compare(changed, ours)


def test_rt_detr_scores_each_class_by_itself_under_a_task_that_older_sites_refuse(monkeypatch) -> None:
    theirs, random = processor("RTDetr", size={"height": 8, "width": 8}), np.random.default_rng(3)
    stored = {"task": DETECT, **image_settings(DETECT, theirs), "labels": [0, 1, 2]}
    ours = ObjectDetection({SETTINGS: json.dumps(stored)}, [])
    assert (stored["task"] in TASKS, ours.settings["task"]) == (False, DETECT)
    logits, boxes = random.standard_normal((1, 9, 3), np.float32), random.random((1, 9, 4), np.float32)
    monkeypatch.setattr(ours, "run", lambda _: [logits, boxes])
    outputs = SimpleNamespace(logits=torch.tensor(logits), pred_boxes=torch.tensor(boxes))
    for threshold in (0.0, 0.7):
        (wanted,) = theirs.post_process_object_detection(outputs, threshold, [(50, 90)])
        answer = ours.answer(Image.new("RGB", (90, 50)), threshold=threshold)
        assert [found["score"] for found in answer] == like(wanted["scores"].tolist())
        assert [found["label"] for found in answer] == wanted["labels"].tolist()
        assert [[*found["box"].values()] for found in answer] == wanted["boxes"].int().tolist()
