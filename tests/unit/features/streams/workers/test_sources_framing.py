"""Turned, cropped and scaled frames, against numpy."""

import av
import numpy as np
import pytest

from agent.features.streams.logic.image_size import SizeRequirement
from agent.features.streams.settings.sections import SourceSection
from agent.features.streams.workers.sources.framing import FramedImage

PIXELS = np.random.default_rng(0).integers(30, 220, (2, 4, 3), np.uint8).repeat(24, 0).repeat(24, 1)


@pytest.mark.parametrize("pixel_format", ["yuv420p", "yuvj422p", "yuyv422", "rgb24"])
@pytest.mark.parametrize("rotate", [0, 90, 180, 270])
def test_a_frame_is_turned_clockwise_and_then_cropped(pixel_format, rotate):
    frame = av.VideoFrame.from_ndarray(PIXELS).reformat(format=pixel_format)
    picture = FramedImage(frame, SourceSection(rotate=rotate, crop=(0.5, 0.25, 1, 1)).framing, 1.0)
    turned = np.rot90(PIXELS, -rotate // 90)
    wanted = turned[turned.shape[0] // 4 :, turned.shape[1] // 2 :]
    for is_planar, expected in ((False, wanted), (True, wanted.transpose(2, 0, 1))):
        picture.write(memory := memoryview(bytearray(wanted.size)), picture.size(None), is_planar=is_planar)
        assert np.abs(np.array(memory, int) - expected.ravel()).mean() < 3


@pytest.mark.parametrize(
    ("stored", "pixel_aspect", "keys", "fit", "size"),
    [
        ((960, 1080), 2, {}, None, (1920, 1080)),
        ((960, 1080), 2, {"rotate": 90}, None, (1080, 1920)),
        ((960, 1080), 72, {}, None, (960, 1080)),
        ((704, 576), 1, {"aspect_ratio": "16:9"}, None, (1024, 576)),
        ((1920, 1080), 1, {"width_max": 480, "crop": (0, 0, 0.5, 1)}, SizeRequirement(), (480, 540)),
        ((1920, 1080), 1, {}, SizeRequirement("within", 960, 960), (960, 540)),
        ((1920, 1080), 1, {}, SizeRequirement("cover", 720, 720), (1280, 720)),
        ((1920, 1080), 1, {}, SizeRequirement("stretch", 32, 32), (640, 360)),
        ((320, 180), 1, {}, SizeRequirement("cover", 720, 720), (320, 180)),
        ((3840, 2160), 1, {}, SizeRequirement(), (1920, 1080)),
    ],
)
def test_a_picture_has_square_pixels_and_the_size_that_its_model_needs(stored, pixel_aspect, keys, fit, size):
    assert FramedImage(av.VideoFrame(*stored), SourceSection(**keys).framing, pixel_aspect).size(fit) == size
