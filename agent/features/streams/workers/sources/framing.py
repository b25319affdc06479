"""Turns, crops and scales frames, in the decoder. Colours are converted last, when the fewest pixels are left."""

from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final

import av
import av.filter
import numpy as np
from av.video.reformatter import VideoReformatter
from numpy.typing import NDArray

from agent.features.streams.logic.image_size import Size, SizeRequirement, picture_size
from agent.features.streams.logic.motion_gate import COLUMNS, ROWS
from agent.features.streams.logic.source_spec import Framing

SCALERS_MAX: Final = 32
"""Two for each size that a camera's streams need. Setting one up takes longer than scaling a frame."""
PIXEL_ASPECT_MAX: Final = 4.0
"""H.264's table ends near 3. Beyond this, the value in a stream is a mistake."""
_TURNS: Final = {1: [("transpose", "clock")], 2: [("vflip", ""), ("hflip", "")], 3: [("transpose", "cclock")]}
_MASK_DETAIL: Final = 8


class FramedImage:
    """A frame as its source's settings show it."""

    def __init__(self, frame: av.VideoFrame, framing: Framing, pixel_aspect: float) -> None:
        if framing.aspect_ratio:
            pixel_aspect = framing.aspect_ratio * frame.height / frame.width
        elif not 1 / PIXEL_ASPECT_MAX <= pixel_aspect <= PIXEL_ASPECT_MAX:
            pixel_aspect = 1.0
        turns = round((framing.rotate - frame.rotation) / 90) % 4  # phones store upright video on its side
        if turns or framing.crop:
            form = f"video_size={frame.width}x{frame.height}:pix_fmt={frame.format.name}:time_base=1/1"
            graph = _graph(f"{form}:colorspace={frame.colorspace}:range={frame.color_range}", turns, framing.crop)
            graph.vpush(frame)
            frame = graph.vpull()
        across, down = (1.0, pixel_aspect) if turns % 2 else (pixel_aspect, 1.0)
        self._frame = frame
        self._width_max = framing.width_max
        self._size = frame.width * across, frame.height * down
        self._patches: NDArray[Any] | None = None

    def patches(self) -> NDArray[Any]:
        """Return the brightness for the motion gate."""
        if self._patches is None:
            self._patches = _converted(self._frame, (COLUMNS, ROWS), "gray").to_ndarray()
        return self._patches

    def size(self, fit: SizeRequirement | None) -> Size:
        """Return the size for a model."""
        return picture_size(*self._size, self._width_max, fit)

    def write(self, memory: memoryview, size: Size, *, is_planar: bool) -> None:
        """Write the picture in RGB."""
        frame = self._frame
        (width, height) = size
        if size != (frame.width, frame.height) and frame.format.name in ("yuv420p", "yuvj420p"):
            frame = _converted(frame, size, frame.format.name)  # two steps take half the time of one
        if not is_planar:
            np.ndarray((height, width, 3), np.uint8, memory)[:] = _converted(frame, size, "rgb24").to_ndarray()
            return
        target = np.ndarray((3, height, width), np.uint8, memory)
        if width % 16:  # FFmpeg 8.1 garbles planar RGB of such widths
            target[:] = _converted(frame, size, "rgb24").to_ndarray().transpose(2, 0, 1)
            return
        for colour, plane in zip((1, 2, 0), _converted(frame, size, "gbrp").planes, strict=True):
            target[colour] = np.frombuffer(plane, np.uint8).reshape(height, -1)[:, :width]


def watched_patches(masks: Sequence[Sequence[Sequence[float]]]) -> NDArray[np.bool_] | None:
    """Return the motion gate's patches that no mask touches; None for all."""
    if not masks:
        return None
    from PIL import Image, ImageDraw  # noqa: PLC0415 - other decoders save the memory

    image = Image.new("L", (COLUMNS * _MASK_DETAIL, ROWS * _MASK_DETAIL))
    for corners in masks:
        ImageDraw.Draw(image).polygon([(x * image.width, y * image.height) for x, y in corners], 255)
    return ~np.asarray(image.reduce(_MASK_DETAIL)).astype(np.bool_)


def _converted(frame: av.VideoFrame, size: Size, pixel_format: str) -> av.VideoFrame:
    method = "AREA" if size[0] < frame.width else "BILINEAR"
    return _scaler(size, pixel_format).reformat(frame, *size, pixel_format, interpolation=method, threads=1)


@lru_cache(SCALERS_MAX)
def _scaler(_size: Size, _pixel_format: str) -> VideoReformatter:
    return VideoReformatter()


@lru_cache(1)
def _graph(form: str, turns: int, crop: tuple[float, ...]) -> av.filter.Graph:
    steps = [("buffer", form), *_TURNS.get(turns, ())]
    if crop:
        left, top, right, bottom = crop
        steps.append(("crop", f"max(2,iw*{right - left}):max(2,ih*{bottom - top}):iw*{left}:ih*{top}"))
    graph = av.filter.Graph()
    graph.threads = 1
    graph.link_nodes(*(graph.add(*step) for step in steps), graph.add("buffersink")).configure()
    return graph
