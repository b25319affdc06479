"""The recipe detector reports pycocotools' metrics, and keeps the classes that nobody labels."""

import json

import numpy as np
import pytest
import torch
import transformers

from agent.features.pipelines.workers import detector
from agent.features.pipelines.workers.export import detector_base
from tests.small_detectors import COLOURS, coco_metrics, detector_folder, scene

pytestmark = [pytest.mark.prove, pytest.mark.timeout(600)]

CLASSES = ["trolley", "Person", "*"]
NUMBERS = {"trolley": 0, "person": 1, "crate": 2}


@pytest.fixture(scope="module", params=["RTDetr", "DFine"])
def pretrained(request, tmp_path_factory):
    return detector_folder(tmp_path_factory.mktemp(request.param), request.param, steps=150)


@pytest.fixture(autouse=True)
def _in_code_folder(pretrained, tmp_path, monkeypatch):
    (tmp_path / "classes.json").write_text(json.dumps(CLASSES))
    (tmp_path / "base").mkdir()
    monkeypatch.chdir(tmp_path / "base")
    assert detector_base.run(str(pretrained), json.dumps(CLASSES[:2])) == '["trolley"]'
    monkeypatch.chdir(tmp_path)


def frames(scenes):
    samples = []
    for image, label in scenes:
        boxes = torch.tensor([found["box"] for found in label]).float().reshape(-1, 4)
        numbers = torch.tensor([NUMBERS[found["label"]] for found in label]).long()
        samples.append((torch.tensor(np.asarray(image)).permute(2, 0, 1), {"boxes": boxes, "labels": numbers}))
    return detector.Frames(samples)


def judged(model, scenes, classes, threshold=0.0):
    pipeline = transformers.pipeline("object-detection", model.eval(), image_processor=frames([]).processor)
    images, labels = zip(*scenes, strict=True)
    return coco_metrics(labels, [pipeline(image, threshold=threshold) for image in images], classes)


def test_the_metrics_are_those_of_pycocotools_for_the_answers_of_transformers():
    scenes, model = [scene(seed, [*COLOURS][: seed % 4]) for seed in range(12)], detector.model()
    assert model.config.id2label == dict(enumerate(COLOURS))
    found = detector.evaluate(model, frames(scenes))
    assert found == pytest.approx(judged(model, scenes, ["trolley", "person"]), abs=1e-9)
    assert 0 < found["map"] < found["map_50"] < 1
    assert detector.evaluate(model, frames(scenes[:2])) == detector.evaluate(model, frames([])) == {}


def test_training_adds_a_class_and_keeps_one_that_nobody_labels():
    scenes, model = [scene(seed, COLOURS) for seed in range(60)], detector.model()
    torch.manual_seed(1)
    detector.train(model, frames([scene(0, ()), *scenes[12:]]), epochs=6, batch=2, learning_rate=1e-3)
    found = {name: judged(model, scenes[:12], [name], 0.3)["map_50"] for name in COLOURS}
    assert min(found.values()) > 0.5, found
