"""Messages between the stream worker, a connector and a decoder."""

import struct
from dataclasses import dataclass, field
from typing import Annotated, Any, Final

from agent.drivers.processes.blocking_channel import FRAME_BYTES_MAX, BlockingChannel
from agent.features.streams.logic.access_units import PICTURE_BYTES_MAX
from agent.features.streams.logic.image_size import SizeRequirement
from agent.features.streams.logic.source_spec import Fault, Framing
from agent.wire.messagepack_codec import AtMost, Range, Tagged

HOLD_UNTIL: Final = struct.Struct("d")
"""No frame is due before this time, so the connector may collect pictures, and wake the decoder once for all."""
RECORDED_CHARS_MAX: Final = 40
"""A date and time with microseconds and zone."""
Count = Annotated[int, Range(0, 1 << 32)]


@dataclass(frozen=True, slots=True)
class Connect:
    """Asks a connector to connect once. It answers with a ``Fault`` when the connection ends."""

    url: str = field(repr=False)
    """With user and password."""
    ca_file: str


@dataclass(frozen=True, slots=True)
class Format:
    """Tells a decoder of a new connection. Size and pixel format are those of a device's raw frames."""

    codec: str
    extradata: bytes = b""
    width: Count = 0
    height: Count = 0
    pixel_format: str = ""


@dataclass(frozen=True, slots=True)
class EncodedFrame:
    """A picture on its way to the decoder."""

    data: Annotated[bytes, AtMost(PICTURE_BYTES_MAX)]
    """Empty if it has arrived damaged."""
    is_key: bool
    arrived_at: float


@dataclass(frozen=True, slots=True)
class Batch:
    """Pictures in the order of their arrival. The decoder answers with ``HOLD_UNTIL``."""

    pictures: tuple[EncodedFrame, ...]
    skipped: Count
    """Pictures before them that the decoder had no room for."""


@dataclass(frozen=True, slots=True)
class DecodeCamera:
    """Gives a decoder its channel from the connector."""


@dataclass(frozen=True, slots=True)
class DecodeFile:
    """Gives a decoder an open file. After its reports, it sends ``Ended`` or a ``Fault``."""

    is_picture: bool
    is_paced: bool
    start_at: float
    """The earliest time of its first frame."""


@dataclass(frozen=True, slots=True)
class ProbeFile:
    """Gives a decoder an open file, and asks for its ``FileFacts``."""

    is_picture: bool


@dataclass(frozen=True, slots=True)
class FileFacts:
    """What a file says about its time."""

    duration_s: Annotated[float, Range(0.0, 1e9)] = 0.0
    recorded: Annotated[str, AtMost(4 * RECORDED_CHARS_MAX)] = ""


@dataclass(frozen=True, slots=True)
class Ended:
    """A file has been read to its end."""


@dataclass(frozen=True, slots=True)
class Report:
    """What a decoder has done since its last report. With a size, a frame is in shared memory."""

    codec: Annotated[str, AtMost(32)]
    received: Count = 0
    still: tuple[Count, ...] = ()
    """The readers whose motion gate has held a frame back."""
    skipped: Count = 0
    damaged: Count = 0
    width: Count = 0
    height: Count = 0
    at: float = 0.0
    arrived_at: float = 0.0
    readers: tuple[Count, ...] = ()
    """Those who get the frame."""
    moved: tuple[Count, ...] = ()
    """Those of them whose gate has seen motion."""
    is_planar: bool = False
    fitted_width: Count = 0
    fitted_height: Count = 0
    """The size of a stretched copy, which follows the frame in shared memory."""
    early: Count = 0
    """Pictures before a connection's first key frame."""


@dataclass(frozen=True, slots=True)
class FrameDemand:
    """The frames that one reader of a source wants."""

    reader: Count
    fps: float
    is_gated: bool
    fit: SizeRequirement | None


@dataclass(frozen=True, slots=True)
class Proceed:
    """Answers a report: the shared memory is free again."""

    wants: tuple[FrameDemand, ...] | None = None
    """None if they have not changed."""


_FOR_FILES: Final = (DecodeFile, Ended, ProbeFile, FileFacts)
MESSAGES: Final = Tagged(
    dict(enumerate((Connect, Format, Batch, DecodeCamera, Report, Proceed, Fault, Framing, *_FOR_FILES)))
)


def receive(channel: BlockingChannel) -> tuple[Any, list[int]]:
    """Wait for a message and its descriptors; end this process if the other one has ended."""
    if (frame := channel.receive()) is None:
        raise SystemExit
    return MESSAGES.unpack(frame[0], FRAME_BYTES_MAX), frame[1]
