"""Recognizes files by their first bytes, to tell people what they have sent."""

from typing import Final

from agent.foundation.magic_numbers import ZIP

IMAGE: Final = "image"
HEIC: Final = "HEIC image"
WAV: Final = "WAV file"

_STARTS: tuple[tuple[bytes, int, bytes, str], ...] = (
    (b"\x89PNG\r\n\x1a\n", 0, b"", "PNG image"),
    (b"\xff\xd8\xff", 0, b"", "JPEG image"),
    (b"GIF8", 0, b"", "GIF image"),
    (b"II*\0", 0, b"", "TIFF image"),
    (b"MM\0*", 0, b"", "TIFF image"),
    (b"RIFF", 8, b"WEBP", "WebP image"),
    *((b"", 4, b"ftyp" + brand, HEIC) for brand in (b"heic", b"heix", b"hevc", b"mif1", b"msf1")),
    (b"RIFF", 8, b"WAVE", WAV),
    (b"ID3", 0, b"", "MP3 file"),
    (b"\xff\xfb", 0, b"", "MP3 file"),
    (b"OggS", 0, b"", "Ogg file"),
    (b"fLaC", 0, b"", "FLAC file"),
    (b"%PDF-", 0, b"", "PDF file"),
    (ZIP, 0, b"", "ZIP file"),
    (b"\x93NUMPY", 0, b"", "NumPy file"),
)
"""The first bytes, and further ones at an offset."""
_TEXT_IMAGES = tuple(b"P%d\n" % kind for kind in range(1, 8))
"""Netpbm images may be text."""


def recognize(content: bytes) -> str:
    """Return the kind of a file, such as ``JPEG image``; empty if it is unknown."""
    return next(
        (kind for start, at, more, kind in _STARTS if content.startswith(start) and content.startswith(more, at)), ""
    )


def text_of(content: bytes) -> str | None:
    """Return the content as text; None if it is not UTF-8 or contains a NUL character."""
    try:
        text = content.decode()
    except UnicodeDecodeError:
        return None
    return None if "\0" in text else text


def may_be_image(content: bytes) -> bool:
    """Return False for a text and for a file that is certainly something else."""
    if kind := recognize(content):
        return kind.endswith(IMAGE)
    return content.startswith(_TEXT_IMAGES) or text_of(content) is None


def describe(content: bytes) -> str:
    """Say what the content is: ``a JPEG image``, ``a text of 12 characters``."""
    if kind := recognize(content):
        return f"{'an' if kind[0] in 'MO' else 'a'} {kind}"
    if not content:
        return "nothing"
    if (text := text_of(content)) is None:
        return f"an unknown file of {len(content)} bytes"
    return f"a text of {len(text)} characters" if len(text) > 1 else "a single character"
