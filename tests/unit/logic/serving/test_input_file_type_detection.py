"""What people are told about the file that they have sent."""

import io

import pytest
from PIL import Image

from agent.logic.serving.input_file_type_detection import describe, may_be_image, recognize


@pytest.mark.parametrize("kind", ["PNG", "JPEG", "GIF", "TIFF", "WebP"])
def test_images_are_recognized(kind: str) -> None:
    file = io.BytesIO()
    Image.new("RGB", (3, 2)).save(file, kind)
    assert recognize(file.getvalue()) == f"{kind} image"
    assert may_be_image(file.getvalue())


def test_images_without_a_known_start_are_left_to_the_model() -> None:
    file = io.BytesIO()
    Image.new("L", (3, 2)).save(file, "BMP")
    assert may_be_image(file.getvalue())
    assert may_be_image(b"P2\n1 1\n255\n7\n")


@pytest.mark.parametrize(
    ("content", "told"),
    [
        (b"Hello world!", "a text of 12 characters"),
        ("Grüße".encode(), "a text of 5 characters"),
        (b"", "nothing"),
        (b"%PDF-1.7", "a PDF file"),
        (b"ID3\x03", "an MP3 file"),
        (b"RIFF\0\0\0\0WAVEfmt ", "a WAV file"),
    ],
)
def test_other_files_are_no_images_and_have_a_name(content: bytes, told: str) -> None:
    assert describe(content) == told
    assert not may_be_image(content)


def test_an_unknown_file_has_a_size() -> None:
    assert describe(b"\0\1\2") == "an unknown file of 3 bytes"
