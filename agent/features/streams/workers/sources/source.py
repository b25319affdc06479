"""An open source, as a stream sees it."""

import asyncio
import io
import math
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, Protocol

import numpy as np
from numpy.typing import NDArray

from agent.drivers.system.clock import monotonic_s, wall_s
from agent.features.streams.logic.frozen_sensors import FrozenSensors
from agent.features.streams.logic.image_size import SizeRequirement
from agent.features.streams.logic.late_answers import LateAnswers
from agent.features.streams.logic.liveness import Devices
from agent.features.streams.logic.losses import Losses
from agent.features.streams.logic.retries import Retries
from agent.features.streams.logic.settings_check import SettingsCheck
from agent.features.streams.logic.source_spec import Fault, SourceError, SourceSpec
from agent.features.streams.logic.totals import Recording

JPEG_QUALITY: Final = 85


@dataclass(frozen=True, slots=True)
class Frame:
    """A picture of a camera or file."""

    pixels: NDArray[np.uint8]
    """RGB, of shape (height, width, 3); read-only. With ``Source.fit``, it may be smaller than the camera's."""
    at: float
    """The time for tracks, in seconds. It never goes back."""
    arrived_at: float
    """On the monotonic clock."""
    has_motion: bool = True
    file: str = ""
    """Its file in a watched folder."""
    happened_at: float = 0.0
    """Unix time of the recording. ``Source.put`` replaces 0 with the arrival."""
    is_repeated: bool = False
    """It was analysed before its file grew or the site restarted. It restores the tracks, and must not count again."""
    recording: Recording | None = None
    fitted: NDArray[np.uint8] | None = None
    """A copy that is stretched as ``Source.fit`` says, if ``pixels`` has another size."""

    def jpeg(self) -> bytes:
        """Encode the picture."""
        from PIL import Image  # noqa: PLC0415 - a site with only sensors may lack it

        Image.fromarray(self.pixels).save(encoded := io.BytesIO(), "JPEG", quality=JPEG_QUALITY)
        return encoded.getvalue()


@dataclass(frozen=True, slots=True)
class Reading:
    """A row of a sensor's values."""

    values: dict[str, Any]
    topic: str
    at: float
    arrived_at: float
    happened_at: float = 0.0
    """Unix time of the measurement. ``Source.put`` replaces 0 with the arrival."""
    device: str = ""
    clock_problem: str = ""
    """Why the device's own time is not used."""
    is_early: bool = False
    """It lacks fields that may not have been sent since the subscription."""
    earliest_at: float = 0.0
    """It has waited at the broker, so it is from between this Unix time and ``happened_at``."""
    is_repeated: bool = False
    """It was analysed before the stream started again, and only restores its window."""
    is_late: bool = False
    """It has arrived after a newer reading of its device."""
    failed_window: list[dict[str, Any]] | None = None
    """The model has failed on this window, which ends with it, and is asked again."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """What has become of a reading. By default, it has completed no window."""

    is_answered: bool = False
    has_events: bool = False
    is_left_out: bool = False
    """It lacks what the model needs."""
    failure: Reading | None = None
    """The reading with its ``failed_window``."""


@dataclass(slots=True)
class Counts:
    """Frames or readings since the source was opened."""

    received: int = 0
    still: int = 0
    """Held back by the motion gate."""
    skipped: int = 0
    """Dropped because the model or the decoder was too slow."""
    damaged: int = 0


class FilePlayback(Protocol):
    """The file of a watched folder that is being read; see ``playback.py``."""

    start_at: float
    is_retried: bool

    def failed(self, frame: Frame) -> None:
        """Note that the model has failed on the frame."""

    def place(self, frame: Frame) -> Frame | None:
        """Give a frame its time, or drop it."""

    async def analysed(self, frame: Frame, *, has_events: bool) -> None:
        """Note that the frame's events are stored."""


class Source:
    """Holds what has arrived until its one consumer takes it."""

    def __init__(self, spec: SourceSpec) -> None:
        self.spec, self.fps, self.is_gated = spec, spec.fps, spec.is_gated
        self.counts, self.codec = Counts(), ""
        self.devices = Devices(spec.silent_after_s, spec.expected_devices, monotonic_s())
        self.fit: SizeRequirement | None = None
        """What the model needs of a frame; None for the full picture."""
        self.playback: FilePlayback | None = None
        self.after_file: Callable[[str], Awaitable[None]] | None = None
        """Called with the name of a folder's file once the consumer is done with its last frame."""
        self.file_warning: tuple[str, str] | None = None
        """What is wrong with the latest file of a watched folder, and the remedy."""
        self.newest: Frame | None = None
        self.last_message = b""
        """Of a sensor, as it has arrived."""
        self.is_queued = not spec.is_live
        """Whether the producer awaits ``drained`` after each item; otherwise only the newest frame waits."""
        self.is_subscribing = False
        """The broker has yet to confirm the subscription."""
        self.outcome = Outcome()
        """The consumer sets it before it asks for the next reading."""
        self.losses = Losses()
        self.shared_losses = Losses()
        """Those that all streams of the source have."""
        self.retries: Retries[Any] = Retries(self.losses)
        """The readings or files on which the model has failed."""
        self.late_answers = LateAnswers()
        self.frozen_sensors = FrozenSensors()
        self.settings_check = SettingsCheck()
        self._waiting: deque[Frame | Reading] = deque()
        self._has_news, self._is_idle = asyncio.Event(), asyncio.Event()
        self._has_ended = False
        self._fault: Fault | None = None
        self._fault_at = math.inf

    @property
    def fault(self) -> Fault | None:
        """Why nothing arrives."""
        return self._fault if monotonic_s() >= self._fault_at else None

    @property
    def readers(self) -> Mapping[int, "Source"]:
        """The sources that get the decoder's frames, by numbers that are never used again."""
        return {0: self}

    def heard(self, device: str) -> None:
        """Note that a device is alive."""
        self.devices.heard(device, monotonic_s())

    def set_fps(self, fps: float) -> None:
        """Change the most frames a second, without connecting again."""
        self.fps = fps

    async def next(self) -> Frame | Reading | None:
        """Declare the previous item done, and wait for the next; None at the end of a file.

        Raises:
            SourceError: a source that is not live has a fault.
        """
        while not self._waiting:
            if self._has_ended:
                if self.fault:
                    raise SourceError(self.fault)
                return None
            self._is_idle.set()
            self._has_news.clear()
            await self._has_news.wait()
        return self._waiting.popleft()

    def put(self, item: Frame | Reading) -> None:
        """Offer an item to the consumer."""
        if self.playback and isinstance(item, Frame):
            if (placed := self.playback.place(item)) is None:
                return
            item = placed
        elif not item.happened_at:
            item = replace(item, happened_at=wall_s() - (monotonic_s() - item.arrived_at))
        if isinstance(item, Frame):
            self.newest = item
        if self._waiting and not self.is_queued:
            self._waiting.clear()
            self.counts.skipped += 1
        self._waiting.append(item)
        self._is_idle.clear()
        self._has_news.set()

    def forget(self, meets: Callable[[Reading], object]) -> None:
        """Take back the readings that meet a condition and that the consumer has not got yet."""
        self._waiting = deque(item for item in self._waiting if not (isinstance(item, Reading) and meets(item)))

    async def drained(self) -> None:
        """Wait until the consumer is done with every item."""
        await self._is_idle.wait()

    def set_fault(self, fault: Fault | None, after_s: float = 0.0) -> None:
        """Replace the fault. With ``after_s``, it shows only if nothing has replaced it by then."""
        self._fault, self._fault_at = fault, monotonic_s() + after_s

    def copy_fault(self, other: "Source") -> None:
        """Take over the fault of the source that is read for this one."""
        self._fault, self._fault_at = other._fault, other._fault_at  # noqa: SLF001 - the same class

    def end(self) -> None:
        """Tell the consumer that nothing more will come."""
        self._has_ended = True
        self._has_news.set()
