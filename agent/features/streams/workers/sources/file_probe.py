"""Reads when a file was recorded and how long it plays, within the decoder's sandbox."""

import contextlib
import itertools
from typing import BinaryIO, Final

import av

from agent.features.streams.workers.sources.messages import RECORDED_CHARS_MAX, FileFacts
from agent.workers.runtime.media_metadata import ANY_METADATA, metadata_text

_EXIF = 0x8769
_TAKEN = 0x9003
_ZONE = 0x9011
_PICTURES: Final = ("JPEG", "PNG", "WEBP", "TIFF")
PROBED_BYTES_MAX: Final = 128 << 20
"""Reading a larger file from a network drive may look like a hang, so its header is believed if it has a length."""


def probe_picture(file: BinaryIO) -> FileFacts:
    """Return the time in a picture's Exif data."""
    from PIL import Image  # noqa: PLC0415 - a camera's decoder saves the memory

    with contextlib.suppress(Exception), Image.open(file, formats=_PICTURES) as picture:
        exif = picture.getexif().get_ifd(_EXIF)
        return FileFacts(0.0, f"{exif[_TAKEN]}{exif.get(_ZONE, '')}"[:RECORDED_CHARS_MAX])
    return FileFacts()


def probe_video(file: BinaryIO, options: dict[str, str], step_s_max: float) -> FileFacts:
    """Add up the steps between a video's frames: an unfinished file states no length, and clocks jump."""
    # FFmpeg raises many kinds of errors for a damaged file, which decoding will report.
    with contextlib.suppress(Exception), av.open(file, "r", container_options=options, **ANY_METADATA) as video:
        stream = video.streams.video[0]
        recorded = metadata_text(video.metadata.get("creation_time", ""))[:RECORDED_CHARS_MAX]
        if (video.size or 0) > PROBED_BYTES_MAX and video.duration:
            return FileFacts(video.duration / av.time_base, recorded)
        usual_s = min(1 / float(stream.guessed_rate or 25), step_s_max)
        unit_s = float(stream.time_base or 0)
        stamps = sorted((packet.pts or 0) * unit_s for packet in video.demux(stream) if packet.size)
        steps = (later - earlier for earlier, later in itertools.pairwise(stamps))
        return FileFacts(usual_s + sum(step_s if 0 < step_s <= step_s_max else usual_s for step_s in steps), recorded)
    return FileFacts()
