"""Data sets, pipelines and Python models see the same pixels in a file."""

import io

import numpy as np
import pytest
from PIL import ImageOps

from agent.features.pipelines.workers.images import pixel_values
from agent.foundation.errors import UsageError
from agent.workers.data.images.image_files import COLOUR, decode
from agent.workers.runtime.code_values import read_value, write_value
from tests.unit.workers.picture_files import DRAWINGS, FILES, FLOATS, PIXELS

UNCHANGED = {
    "size": {"width": 40, "height": 24},
    "multiple": 1,
    "resample": 0,
    "crops": [],
    "mean": [0],
    "deviation": [1],
    "scale": 1,
}
every_kind = pytest.mark.parametrize("kind", FILES)


@every_kind
def test_a_pipeline_gets_the_pixels(kind):
    (found,) = pixel_values(read_value("image", FILES[kind], "image"), UNCHANGED)
    assert np.array_equal(found, [PIXELS] * 3)


@every_kind
def test_a_data_set_and_a_trained_model_get_the_pixels(kind):
    found = decode(io.BytesIO(FILES[kind]), COLOUR).numpy()
    assert np.array_equal(found >> 8 if "16" in kind else found, [PIXELS] * 3)


@pytest.mark.parametrize("kind", [kind for kind in FILES if kind not in DRAWINGS])
def test_the_code_of_a_model_gets_the_pixels_whenever_it_converts_them(kind):
    image = read_value("image", FILES[kind], "image")
    assert np.array_equal(ImageOps.exif_transpose(image.convert("RGB")).getchannel(0), PIXELS)
    assert np.array_equal(image.crop((0, 0, 9, 5)).convert("L"), PIXELS[:5, :9])
    returned = read_value("image", write_value("image", image), "image")
    assert np.array_equal(returned.convert("L"), PIXELS)


def test_the_code_of_a_model_can_read_all_16_bits():
    image = read_value("image", FILES["16 bits"], "image")
    assert (image.mode, image.format) == ("I;16", "PNG")
    for same in (image, image.convert("F"), image.convert("I")):
        assert np.array_equal(same, PIXELS.astype(int) * 256 + 200)
    assert np.array_equal(image.point(lambda value: value / 256).convert("L"), PIXELS)


def test_a_pipeline_refuses_pixels_without_a_known_range():
    with pytest.raises(UsageError, match="floats, signed or of 32 bits"):
        pixel_values(read_value("image", FLOATS, "image"), UNCHANGED)
