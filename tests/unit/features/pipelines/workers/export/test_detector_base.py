"""A detector that gets further classes answers as before for its own."""

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForObjectDetection

from agent.features.pipelines.workers.export import detector_base
from tests.effort import only_first
from tests.small_detectors import detector_folder
from tests.unit.features.pipelines.workers.test_images import BOUNDED, DETECTORS, processor
from tests.unit.workers.small_pipelines import image_folder, labels

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", only_first(1, ["Yolos", "Detr", "RTDetrV2", "DFine"]))
def test_known_classes_keep_their_numbers_scores_and_boxes(tmp_path, monkeypatch, name):
    if name in DETECTORS:
        settings = DETECTORS[name] | labels("crate", "person")
        folder = image_folder(tmp_path / "old", f"{name}ForObjectDetection", processor(name, **BOUNDED), **settings)
    else:
        folder = detector_folder(tmp_path / "old", name, steps=2)
    monkeypatch.chdir(tmp_path)
    assert detector_base.run(str(folder), '["pram", "PERSON", "dog"]') == '["pram", "dog"]'
    old, new = (AutoModelForObjectDetection.from_pretrained(path) for path in (folder, tmp_path))
    assert new.config.id2label == dict(enumerate(["crate", "person", "pram", "dog"]))
    assert load_file("model.safetensors").keys() <= new.state_dict().keys()
    pixels = torch.rand(1, 3, 32, 32)
    before, after = old(pixel_values=pixels), new(pixel_values=pixels)
    torch.testing.assert_close(torch.cat([after.logits[..., :2], after.logits[..., 4:]], -1), before.logits)
    torch.testing.assert_close(after.pred_boxes, before.pred_boxes)
