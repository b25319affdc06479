"""Values of a model's code and their bytes, in both directions."""

import io
import wave
from typing import Any

import numpy as np
import pytest
from PIL import Image, ImageOps

from agent.foundation.errors import UsageError
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.model_signature import TensorSpec
from agent.workers.runtime.code_values import in_json, read_base64, read_value, write_tensor, write_value
from agent.workers.runtime.json_values import NotAsDeclared
from tests.unit.workers.phone_photo import HEIC


def sound(samples: bytes) -> bytes:
    out = io.BytesIO()
    with wave.open(out, "wb") as written:
        written.setnchannels(1)
        written.setsampwidth(2)
        written.setframerate(16_000)
        written.writeframes(samples)
    return out.getvalue()


@pytest.mark.parametrize("mode", ["RGB", "RGBA", "L", "P", "1", "CMYK", "F"])
def test_an_image_travels_as_png(mode: str) -> None:
    image = Image.new(mode, (5, 3))
    element = write_value("image", image)
    assert isinstance(element, bytes)
    found = read_value("image", element, "image")
    assert (found.format, found.size) == ("PNG", (5, 3))
    assert read_base64(in_json("image", element), "image") == element


def test_a_sound_travels_as_wav() -> None:
    samples = np.arange(100, dtype="<i2").tobytes()
    found = read_value("audio", sound(samples), "voice")
    assert (found.getframerate(), found.readframes(100)) == (16_000, samples)
    assert write_value("audio", found) == sound(samples)


@pytest.mark.parametrize(
    ("kind", "value", "element"),
    [
        ("text", "für", "für"),
        ("file", b"\xff\x00", b"\xff\x00"),
        (
            "json",
            {"a": np.float32(0.5), "b": np.arange(4).reshape(2, 2).T, 3: {"one"}},
            '{"a":0.5,"b":[[0,2],[1,3]],"3":["one"]}',
        ),
    ],
)
def test_other_values_are_written_as_they_are(kind: Any, value: Any, element: Any) -> None:
    assert write_value(kind, value) == element


@pytest.mark.parametrize(
    ("kind", "content", "json_type", "text"),
    [
        ("image", b"%PDF-1.4", None, "'x' is not an image such as JPEG or PNG; given 8 bytes that begin with b'%PDF"),
        ("image", write_value("image", Image.new("RGB", (99, 99)))[:90], None, "not a complete, undamaged PNG image"),
        ("audio", b"ID3", None, "'x' is not a WAV file"),
        ("text", b"\xff", None, "'x' is not text in UTF-8"),
        ("json", b"{", None, "'x' is not JSON"),
        ("json", b'"high"', float, "'x' is not a number; given 'high'"),
        ("json", b"true", int, "'x' is not an integer; given True"),
        ("json", b"1.5", int, "'x' is not an integer"),
        ("json", b"{}", list, "'x' is not a list"),
    ],
)
def test_other_input_is_refused_with_what_was_expected(
    kind: Any, content: bytes, json_type: type | None, text: str
) -> None:
    with pytest.raises(UsageError) as refused:
        read_value(kind, content, "x", json_type)
    assert text in str(refused.value)


def test_numbers_that_json_writes_differently_are_accepted() -> None:
    assert read_value("json", b"1", "x", float) == 1
    assert read_value("json", b"null", "x", int) is None
    with pytest.raises(UsageError, match="not base64"):
        read_base64("a picture", "x")


@pytest.mark.parametrize(
    ("value", "datatype", "shape", "expected"),
    [
        ([1, 2], "FP32", (-1,), np.array([1, 2], np.float32)),
        (0.1, "FP32", (1,), np.array([0.1], np.float32)),
        (np.array([[1.0, 2.0]]), "UINT8", (-1, 2), np.array([[1, 2]], np.uint8)),
        ([True], "INT64", (-1,), np.array([1], np.int64)),
        (["a", "b"], "BYTES", (-1,), np.array(["a", "b"], object)),
    ],
)
def test_arrays_get_the_datatype_without_losing_a_value(
    value: Any, datatype: str, shape: tuple[int, ...], expected: np.ndarray
) -> None:
    found = write_tensor(value, TensorSpec("x", DATATYPES[datatype], shape))
    assert found.dtype == expected.dtype
    assert np.array_equal(found, expected)


@pytest.mark.parametrize(
    ("value", "datatype", "text"),
    [
        ([300], "UINT8", "expected UINT8, given int64 that does not fit"),
        ([0.5], "INT64", "expected INT64, given float64"),
        (["a"], "FP32", "expected FP32, given <U1"),
        ([[1], [1, 2]], "FP32", "expected an array, given list"),
        ([[1]], "FP32", r"expected shape \[-1\], given \[1, 1\]"),
    ],
)
def test_what_does_not_fit_is_no_tensor(value: Any, datatype: str, text: str) -> None:
    with pytest.raises(NotAsDeclared, match=text):
        write_tensor(value, TensorSpec("x", DATATYPES[datatype], (-1,)))


@pytest.mark.parametrize("orientation", range(1, 9))
@pytest.mark.parametrize("kind", ["JPEG", "PNG", "WEBP", "TIFF"])
def test_a_photo_is_turned_upright_as_in_training(kind: str, orientation: int) -> None:
    stored = Image.fromarray(np.random.default_rng(0).integers(0, 256, (3, 5, 3), np.uint8))
    exif, file = Image.Exif(), io.BytesIO()
    exif[0x0112] = orientation
    stored.save(file, kind, exif=exif)
    found = read_value("image", file.getvalue(), "photo")
    assert (found.format, found.size) == (kind, (3, 5) if orientation >= 5 else (5, 3))
    assert np.array_equal(found, ImageOps.exif_transpose(Image.open(file)))
    assert np.array_equal(found, ImageOps.exif_transpose(found)), "code may still turn it itself"


def test_a_heic_photo_is_decoded_upright():
    image = read_value("image", HEIC, "x")
    assert image.size == (64, 128)
    assert image.getpixel((32, 20)) == pytest.approx((255, 0, 0), abs=8)
    assert image.getpixel((32, 100)) == pytest.approx((0, 0, 255), abs=8)


def test_an_image_with_too_many_pixels_is_refused_by_its_header():
    with pytest.raises(UsageError, match=r"the image is too large; the limit is [\d,]+ pixels"):
        read_value("image", b"P4 20000 20000 ", "x")
