"""Decodes the frames of a video that a model looks at.

Source: huggingface/transformers ``video_processing_utils.py``, ``sample_frames``.
"""

import io
from collections.abc import Callable, Iterator
from typing import Final

import av
import numpy as np

from agent.features.pipelines.workers.recordings import CONTAINERS
from agent.foundation.errors import UsageError
from agent.workers.runtime.media_metadata import ANY_METADATA
from agent.workers.runtime.tensors import Array

FRAME_PIXELS_MAX: Final = 4096 * 2304
"""32 such frames take 0.9 GB."""


def read_video(file: bytes, count: int, check: Callable[[], None]) -> Array:
    """Return so many evenly spaced frames in RGB; raises ``UsageError`` if the file has none."""

    def frames() -> Iterator[av.VideoFrame]:
        with av.open(io.BytesIO(file), "r", options={"format_whitelist": CONTAINERS}, **ANY_METADATA) as opened:
            for frame in opened.decode(video=0):
                check()
                if frame.width * frame.height > FRAME_PIXELS_MAX:
                    raise UsageError(f"the video has {frame.width} x {frame.height} pixels", mend="send at most 4K")
                yield frame

    try:
        total = sum(1 for _ in frames())  # not all containers know it
        places = [step * total // count for step in range(count)]
        chosen = {at: frame.to_ndarray(format="rgb24") for at, frame in enumerate(frames()) if at in places}
        return np.stack([chosen[at] for at in places])
    except (av.FFmpegError, LookupError, ValueError):
        raise UsageError("the file is no video, or is damaged", mend="send MP4, WebM or AVI") from None
