"""llama-server gets the pixels that every other kind of model gets."""

import io
from base64 import b64decode, b64encode

import numpy as np
import pytest
from PIL import Image

from agent.foundation.errors import UsageError
from agent.workers.image_conversion import converted
from tests.unit.workers.picture_files import FILES, FLOATS, PIXELS, saved

pytestmark = pytest.mark.process


def url(file):
    return f"data:image/any;base64,{b64encode(file).decode()}"


def test_every_kind_of_file_becomes_a_plain_one():
    large = saved(Image.new("RGB", (2100, 2000), "red"), "JPEG")
    *found, last = (
        Image.open(io.BytesIO(b64decode(text.partition(",")[2])))
        for text in converted([*map(url, (*FILES.values(), large))])
    )
    for kind, image in zip(FILES, found, strict=True):
        assert (image.format, image.mode, dict(image.getexif())) == ("PNG", "RGB", {}), kind
        assert np.array_equal(image.getchannel(0), PIXELS), kind
    assert (last.format, last.size) == ("JPEG", (2100, 2000))


@pytest.mark.parametrize(
    ("file", "told"),
    [
        (b"", "UnidentifiedImageError"),
        (FILES["grey"][:200], "OSError"),
        (FLOATS, "floats"),
        (b"P4 9000 9000 ", "the limit is 64,500,000 pixels"),
    ],
    ids=range(4),
)
def test_what_cannot_be_decoded_is_named(file, told):
    with pytest.raises(UsageError, match=f"image 2 cannot be read.*{told}"):
        converted([url(FILES["grey"]), url(file)])
