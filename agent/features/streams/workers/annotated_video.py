"""Writes analysed frames as an MP4 file, with boxes, tracks, lines, zones and the counts of events."""

from collections.abc import Mapping
from fractions import Fraction
from pathlib import Path
from typing import Final

import av
import numpy as np
from PIL import Image, ImageDraw, ImageFont

from agent.features.streams.logic.events import EventMachine, Tracks
from agent.features.streams.workers.sources.source import Frame
from agent.features.streams.workers.sources.source_dry_run import with_shapes
from agent.logic.serving.model_answers import SCORE_MIN, Result, scaled

TICK_S: Final = Fraction(1, 1000)
TEXT_CHARS_MAX: Final = 80


class AnnotatedVideo:
    """A video in H.264 with the size of its first frame, in which each frame keeps its time."""

    def __init__(self, path: Path, machine: EventMachine) -> None:
        self._file, self._machine, self._tick = av.open(path.absolute(), "w"), machine, -1
        self._stream = self._file.add_stream("h264", options={"preset": "ultrafast"}, time_base=TICK_S)

    def add(self, frame: Frame, result: Result, counts: Mapping[str, int]) -> None:
        """Append the frame that the machine has just seen."""
        image = Image.fromarray(with_shapes(frame, self._machine.lines, self._machine.zones).pixels)
        self._draw(image, result, counts)
        if self._tick < 0:
            codec = self._stream.codec_context
            codec.width, codec.height = (side + side % 2 for side in image.size)  # as H.264 needs them
        picture = av.VideoFrame.from_ndarray(np.asarray(image))
        self._tick = max(self._tick + 1, round(frame.at / TICK_S))
        picture.pts, picture.time_base = self._tick, TICK_S
        self._file.mux(self._stream.encode(picture))

    def close(self) -> None:
        """Finish the file."""
        if self._tick >= 0:
            self._file.mux(self._stream.encode())
        self._file.close()

    def _draw(self, image: Image.Image, result: Result, counts: Mapping[str, int]) -> None:
        machine, pen, size = self._machine, ImageDraw.Draw(image), max(12, image.width // 60)
        font = ImageFont.load_default(size)

        def write(left: float, top: float, text: str) -> None:
            left, top, text = (
                min(max(left, 0), image.width),
                min(max(top, 0), image.height),
                " ".join(text[:TEXT_CHARS_MAX].split()),
            )
            pen.rectangle((left, top, left + font.getlength(text), top + size + 2), "black")
            pen.text((left, top), text, "white", font)

        counted = result.only(machine.classes, machine.score_min or SCORE_MIN).detections or ()
        for detection in reversed(result.detections or ()):
            pen.rectangle(detection.box, outline="lime" if detection in counted else "grey", width=size // 6)
        for detection in counted:
            write(detection.box[0], detection.box[1] - size - 3, f"{detection.label} {detection.score:.2f}")
        for track in machine.tracker.tracks if isinstance(machine, Tracks) else ():
            if track.id and not track.misses:
                left, _, _, bottom = scaled(track.last.box, image.height, image.height)
                write(left, bottom + 1, f"#{track.id}")
        answer = [result.label or str(result.value)] if result.detections is None else []
        for row, text in enumerate([*answer, *(f"{kind}: {count}" for kind, count in sorted(counts.items()))]):
            write(0, row * (size + 3), text)
