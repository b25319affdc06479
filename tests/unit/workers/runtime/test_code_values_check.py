"""The pictures of a list are checked before the model runs on the first."""

import io

import numpy as np
import pytest
from PIL import Image

from agent.foundation.errors import UsageError
from agent.workers.runtime.code_values import check_image


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "GIF", "BMP"])
def test_damage_behind_the_header_is_found(kind):
    Image.fromarray(np.random.default_rng(0).integers(256, size=(64, 64), dtype=np.uint8)).save(
        out := io.BytesIO(), kind
    )
    for whole in out.getvalue(), out.getvalue() + b"the video of a motion photo":
        check_image(whole, "image")
    with pytest.raises(UsageError, match="input 'image' is not"):
        check_image(out.getvalue()[:-500], "image")
