"""Only models that were pushed so decode JPEGs at a reduced size, and the push says what that changes."""

import io
import json
from unittest.mock import Mock

import numpy as np
import pytest
from PIL import ExifTags, Image

from agent.features.pipelines.logic.pipeline_tasks import REDUCED
from agent.features.pipelines.workers.export.original import Unsupported
from agent.features.pipelines.workers.export.reduced_decoding import compare_reduced
from agent.features.pipelines.workers.images import ImageClassification, ObjectDetection
from agent.features.pipelines.workers.pipeline import SETTINGS
from tests.unit.workers.small_pipelines import asked, photograph

pytestmark = pytest.mark.slow

STEPS = {"size": {"width": 70, "height": 30}, "multiple": 1, "crops": [], "resample": 2, "scale": 1, "mean": 0}
LEFT, RIGHT = [0.25, 0.5, 0.5, 1], [0.75, 0.5, 0.5, 1]


def pipeline_of(kind, *outputs, is_reduced=True):
    task = "object-detection" if kind is ObjectDetection else "image-classification"
    settings = {**STEPS, "deviation": 1, "labels": ["a", "b"], "function": "none", "task": task}
    settings |= {"task": task + REDUCED, "reduces_jpeg": True} if is_reduced else {}
    pipeline = kind({SETTINGS: json.dumps(settings)}, [])
    pipeline.run = Mock(side_effect=[[np.float32([array]) for array in output] for output in outputs])
    return pipeline


def photo(orientation=1, form="JPEG"):
    (exif := Image.Exif())[ExifTags.Base.Orientation] = orientation
    more = {"save_all": True, "append_images": [Image.new("RGB", (8, 8))]} if form == "MPO" else {}
    photograph().save(file := io.BytesIO(), form, exif=exif, **more)
    return file.getvalue()


@pytest.mark.parametrize(
    ("orientation", "form", "size"), [(1, "JPEG", (80, 54)), (6, "MPO", (107, 160)), (1, "BMP", (640, 427))]
)
def test_a_reduced_photo_is_upright_and_its_boxes_are_in_the_pixels_that_were_sent(orientation, form, size):
    file, output = photo(orientation, form), ([[9, 0, 0]], [RIGHT])
    reduced, stored = (pipeline_of(ObjectDetection, output, is_reduced=choice) for choice in (True, False))
    assert reduced.read_image(file, "image").size == size
    assert sorted(stored.read_image(file, "image").size) == [427, 640]
    assert asked(reduced, files={"image": file}) == asked(stored, files={"image": file}) != []
    ours, exact = (pipeline.run.call_args.args[0]["pixel_values"] for pipeline in (reduced, stored))
    assert np.abs(ours - exact).mean() < 4
    assert np.array_equal(ours, exact) == (form == "BMP")


def test_changed_classes_are_counted_among_the_photos_that_are_reduced(tmp_path):
    (large := tmp_path / "large.jpg").write_bytes(photo())
    Image.new("RGB", (99, 99)).save(small := tmp_path / "small.jpg")
    pipeline = pipeline_of(ImageClassification, [[0.9, 0.1]], [[0.8, 0.2]], [[0.6, 0.4]], [[0.3, 0.7]])
    assert compare_reduced(pipeline, [large, small, large]) == (
        "with reduced decoding of 2 of your photos (1 more are not reduced): 1 keep their class, and its score"
        " changes by up to 0.300; the surest class that changes had a score of 0.60"
    )
    with pytest.raises(Unsupported, match="does nothing for these photos"):
        compare_reduced(pipeline, [small])
    large.write_bytes(photo()[:2000])
    with pytest.raises(Unsupported, match=r"cannot use large\.jpg"):
        compare_reduced(pipeline, [large])


def test_an_object_is_found_again_only_with_its_label_and_at_its_place(tmp_path):
    (file := tmp_path / "photo.jpg").write_bytes(photo())
    first, second = [9, 0, 0], [0, 9, 0]
    pipeline = pipeline_of(ObjectDetection, ([first] * 2, [LEFT, RIGHT]), ([first, first, second], [LEFT, LEFT, RIGHT]))
    assert compare_reduced(pipeline, [file]).endswith("1 of 2 objects are found again, and 2 are new")
