"""Decodes coded pictures, and holds back those that are damaged."""

from typing import Any, Final

import av
import av.logging

from agent.features.streams.logic.image_size import PIXELS_MAX

_DAMAGE: Final = (
    "Could not find ref",
    "undecodable NALU",
    "error while decoding",
    "overread",
    "EOI missing",
    "error y=",
)
"""FFmpeg conceals these, and only its log tells of them. Other errors, as in a camera's own metadata, do no harm."""
_GAP: Final = "Frame num gap"
"""A whole H.264 picture is missing."""


class IntactFrames:
    """After any damage it waits for a key frame, because the frames until then are built on the damaged one."""

    def __init__(self, codec: av.VideoCodecContext) -> None:
        codec.thread_count = 1  # each further thread delays the frames by one
        codec.options = {"max_pixels": str(PIXELS_MAX)}
        av.logging.set_level(av.logging.DEBUG if codec.name == "h264" else av.logging.WARNING)
        av.logging.set_skip_repeated(False)
        self._codec = codec
        self._needs_key = True

    def lose(self) -> None:
        """Note that a picture is missing."""
        if not self._needs_key:
            self._codec.flush_buffers()
        self._needs_key = True

    def decode(self, packet: "av.Packet[Any]") -> list[av.VideoFrame] | None:
        """Return the frames that are now complete; None if the picture is unusable."""
        if self._needs_key and not packet.is_keyframe:
            return None
        signs = _DAMAGE if packet.is_keyframe else (*_DAMAGE, _GAP)
        self._needs_key = False
        with av.logging.Capture() as log:
            try:
                frames = self._codec.decode(packet)
            except av.FFmpegError:
                frames = None
        said = "".join(text for _, _, text in log)
        if frames is None or any(frame.is_corrupt for frame in frames) or any(sign in said for sign in signs):
            self.lose()
            return None
        return frames
