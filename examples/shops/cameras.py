"""Simulates the shops' cameras, which upload halves of OpenCV's sample video. Real shops need nothing of this."""

import io
import os
from collections import Counter, defaultdict
from datetime import UTC
from functools import cache, lru_cache
from itertools import islice

import av
import numpy as np
from av.video.reformatter import VideoReformatter

FPS = 5  # every second frame of the video
FIRST_HALF, SECOND_HALF = range(0, 390, 2), range(400, 790, 2)
CLIP_S = len(FIRST_HALF) / FPS
# The frames in which somebody crosses the line of shop.toml. They are model-labelled, from a picture of the line's
# pixels over time, without the detector or the tracker.
CROSSINGS = {
    "in": (10, 18, 62, 147, 165, 203, 237, 263, 270, 341, 469, 527, 619, 679, 688, 736, 758),
    "out": (92, 115, 159, 172, 328, 348, 365, 365, 481, 601, 699, 720, 763),
}


@lru_cache(1)  # they take 135 MB
def pictures(path, frames):
    """Return the pixels of these frames."""
    with av.open(path) as video:
        chosen, scaler = islice(video.decode(video=0), frames.start, frames.stop, frames.step), VideoReformatter()
        return [scaler.reformat(frame, 640, 360, "rgb24").to_ndarray() for frame in chosen]


@cache
def recording(path, frames, light):
    """Return an MP4 file of these frames, with this share of their brightness."""
    with av.open(file := io.BytesIO(), "w", "mp4") as clip:
        stream = clip.add_stream("h264", FPS, {"preset": "ultrafast", "crf": "21"}, width=640, height=360)
        stream.codec_context.thread_count = 1  # the same pixels with any number of cores
        for picture in pictures(path, frames):
            pixels = picture * np.float32(light)
            clip.mux(stream.encode(av.VideoFrame.from_ndarray(pixels.astype(np.uint8))))
        clip.mux(stream.encode())
    return file.getvalue()


class Camera:
    def __init__(self, video, folder):
        self.video, self.folder = video, folder
        self.light, self.is_dead, self.uploaded_s = 1.0, False, 0
        self.truth = defaultdict(Counter)  # by hour: how many went in and out
        folder.mkdir()

    def film(self, began, frames):
        """Let the people of these frames walk by at the time `began`, and upload the recording."""
        for way, crossings in CROSSINGS.items():
            self.truth[began.replace(minute=0)][way] += sum(frames.start <= frame < frames.stop for frame in crossings)
        if self.is_dead:
            return
        light = self.light * (1 + began.minute / 1000)  # a site keeps no frame twice
        unfinished = self.folder / "upload.part"
        unfinished.write_bytes(recording(self.video, frames, light))
        os.utime(unfinished, (began.timestamp() + CLIP_S,) * 2)
        unfinished.rename(self.folder / f"{began.astimezone(UTC):%Y%m%dT%H%M%SZ}.mp4")
        self.uploaded_s += CLIP_S
