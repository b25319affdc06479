"""Finds what makes a run's results wrong although inputs arrive and the model answers."""

from collections import deque
from collections.abc import Collection, Iterator, Mapping
from itertools import accumulate
from typing import Any, Final

import numpy as np
import orjson
from numpy.typing import NDArray

from agent.drivers.system.clock import monotonic_s
from agent.features.streams.logic.counting_rate import BLIND_S, CountingRate
from agent.features.streams.logic.events import EventMachine, Tracks
from agent.features.streams.logic.losses import EXPECTED
from agent.features.streams.logic.model_fit import CLASSES_SHOWN, SeenClasses, check_fit, listed_classes
from agent.features.streams.logic.source_spec import LOOK_EVERY_S
from agent.features.streams.logic.stream_messages import RunStatus, StreamProblem
from agent.features.streams.workers.sources.source import Frame, Reading, Source
from agent.logic.serving.model_answers import Result
from agent.logic.serving.model_signature import Signature
from agent.wire.documents.stream import Stream

DEVICES_SHOWN: Final = 8
DEVICES_BYTES_MAX: Final = 48 << 10
"""A status must fit into an event."""
RATE_REACHED: Final = 0.8
"""With this share of its ``fps``, a stream is limited by that setting."""
BLACK_LEVEL, PICTURE_SHARE = 20, 0.97
"""A picture is black if this share of it is no brighter. The rest may show a clock, or the words "no video"."""
BLACK_S: Final = 15.0
"""A camera that switches to its night mode is black for a shorter time."""
FROZEN_S: Final = 300.0
"""A sensor's noise changes even a still picture with each key frame, and frugal codecs send one every few minutes."""
ENCODINGS_MAX, CODEC_LEVELS = 32, 16
"""A codec turns a frozen picture into a few that recur, as at each video's start. They differ by so many levels."""


class _FreezeCheck:
    """Notices that a still picture is, to the pixel, one of ``FROZEN_S`` ago."""

    def __init__(self) -> None:
        self._encodings: deque[tuple[NDArray[np.int16], float]] = deque(maxlen=ENCODINGS_MAX)
        """Each with the watched time at which it first appeared; the one seen last is at the end."""
        self._objects = 0
        self._sampled_at = 0.0
        self._watched_s = 0.0
        self._frozen_until = 0.0

    def is_frozen(self, sample: NDArray[np.int16], objects: int, at: float) -> bool:
        self._watched_s += min(at - self._sampled_at, LOOK_EVERY_S)
        if not (self._encodings and objects == self._objects and _look_alike(sample, self._encodings[-1][0])):
            self._encodings.clear()
            self._frozen_until = self._watched_s
        self._objects = objects
        self._sampled_at = at
        first_seen = self._watched_s
        for place, (earlier, since) in enumerate(self._encodings):
            if _nearly_all(sample == earlier):
                sample = earlier
                first_seen = since
                del self._encodings[place]
                break
        self._encodings.append((sample, first_seen))
        if self._watched_s - first_seen >= FROZEN_S:
            self._frozen_until = self._watched_s + 3 * LOOK_EVERY_S  # a look or two may meet a rare encoding
        return self._watched_s < self._frozen_until


class RunChecks:
    """The checks of one stream on one source."""

    def __init__(self) -> None:
        self._rate = CountingRate()
        self._has_lines = False
        self._checked: tuple[Stream, Signature] | None = None
        self._warning = ""
        self._classes = SeenClasses((), 0.0)
        self._black_since: float | None = None
        self._freeze = _FreezeCheck()
        self._watched: deque[tuple[float, float]] = deque(maxlen=int(FROZEN_S / LOOK_EVERY_S) + 1)
        """The latest spans of Unix time that had frames, enough to cover ``FROZEN_S``."""
        self.picture_fault = ""
        """``black`` or ``frozen``, if a camera that should count has long been so."""

    def require_fit(self, stream: Stream, signature: Signature) -> None:
        """Check each new version of the stream or the model; raises ``ModelMismatch``."""
        if self._checked != (stream, signature):
            self._warning = check_fit(stream, signature)
            self._checked = (stream, signature)
            self._classes = SeenClasses(() if listed_classes(stream, signature) else stream.classes, monotonic_s())

    def add(self, item: Frame | Reading, result: Result, machine: EventMachine) -> None:
        """Take an answer, after the machine has."""
        for part in (result, *result.zones.values()):
            self._classes.add(part)
        if isinstance(machine, Tracks) and isinstance(item, Frame):
            self._rate.step(machine.tracker.tracks, item.at, has_motion=item.has_motion)
            self._has_lines = bool(machine.lines)
        elif self._rate.interval_s:
            self._rate = CountingRate()
        should_count = isinstance(machine, Tracks) and (machine.lines or machine.zones)
        self.picture_fault = self._picture_fault(item, result) if should_count and isinstance(item, Frame) else ""

    def frozen_spans(self) -> list[tuple[float, float]]:
        """Return the spans of Unix time that it took to notice a freeze, the latest first. Videos may have pauses."""
        spans: list[tuple[float, float]] = []
        left_s = FROZEN_S
        for since, last_frame_at in reversed(self._watched):
            until = last_frame_at + LOOK_EVERY_S * bool(spans)  # a video's still end counts as seen
            spans.append((max(since, until - left_s), until))
            if (left_s := left_s - (until - since)) <= 0:
                break
        return spans

    def _picture_fault(self, frame: Frame, result: Result) -> str:
        watched = self._watched
        at = frame.happened_at
        goes_on = watched and abs(at - watched[-1][1]) <= 2 * LOOK_EVERY_S
        watched.append((min(watched.pop()[0], at) if goes_on else at, at))
        sample = frame.pixels[::16, ::16].astype(np.int16)
        objects = len(result.detections or ())  # a distant walker changes fewer pixels than a clock
        is_frozen = self._freeze.is_frozen(sample, objects, frame.at)
        if result.detections or not _nearly_all(sample <= BLACK_LEVEL):
            self._black_since = None
        elif self._black_since is None:
            self._black_since = frame.at
        elif frame.at - self._black_since >= BLACK_S:
            return "black"
        return "frozen" if is_frozen else ""

    @property
    def is_too_slow(self) -> bool:
        """Whether objects pass without being counted."""
        return self._rate.loses_objects or (self._has_lines and self._rate.interval_s > BLIND_S)

    def problems(self, stream: Stream, source: str, fps: float, devices: Mapping[str, bool]) -> Iterator[StreamProblem]:
        """Yield the problems; ``fps`` is what heat allows."""
        if self.is_too_slow:
            if self._rate.interval_s * fps * RATE_REACHED > 1:
                remedy = "it does not reach its fps: use a faster model or fewer streams, and check the camera's rate"
            else:
                remedy = "heat or power has lowered its fps: see atoll status" if fps < stream.fps else "raise its fps"
            evidence = f"stream {stream.name} analyses too few frames of {source} to count what passes"
            yield StreamProblem("stream-rate", evidence, remedy)
        if self.picture_fault:
            evidence = f"the picture of {source} is {self.picture_fault}, so stream {stream.name} cannot count"
            remedy = (
                "check the lens, the light and the cable" if self.picture_fault == "black" else "restart the camera"
            )
            yield StreamProblem("stream-picture", evidence, remedy, is_advice=True)
        if silent := [device for device, is_alive in devices.items() if not is_alive]:
            names = ", ".join(silent[:DEVICES_SHOWN])
            yield StreamProblem(
                "stream-device",
                f"source {source} has silent devices",
                "`atoll stream list` at that site names them",
                f"{len(silent)} of {len(devices)}: {names}; check them, raise silent_after_s, or set expected_devices",
            )
        remedy = "check the stream's `classes`"
        if self._warning:
            yield StreamProblem("stream-classes", f"stream {stream.name}: {self._warning}", remedy, is_advice=True)
        if self._classes.are_doubtful(monotonic_s()):
            seen = ", ".join(sorted(self._classes.names)[:CLASSES_SHOWN]) or "predictions without a class"
            evidence = f"the model has given none of the classes of stream {stream.name} for {source}"
            yield StreamProblem("stream-classes", evidence, remedy, f"it has given {seen}; {remedy}", is_advice=True)


def input_problems(stream: str, source: Source, unix_s: float) -> Iterator[StreamProblem]:
    """Yield the input that a stream has lately missed for good, and that which waits for another try."""
    name = source.spec.name
    for subject, losses in ((f"source {name}", source.shared_losses), (f"stream {stream} on {name}", source.losses)):
        for loss in losses.recent(unix_s):
            evidence = f"{subject} {'has' if loss.inputs else 'may have'} missed inputs: {loss.why}"
            is_advice = loss.cause in EXPECTED
            yield StreamProblem(
                "stream-gap", evidence, loss.remedy, f"{loss.extent}; {loss.remedy}", is_advice=is_advice
            )
    if source.retries:
        evidence = f"stream {stream} keeps inputs from {name} on which its model has failed"
        remedy = "they are tried again when the model is repaired"
        yield StreamProblem("stream-retry", evidence, remedy, f"{len(source.retries):,} wait; {remedy}", is_advice=True)


def _look_alike(sample: NDArray[np.int16], other: NDArray[np.int16]) -> bool:
    return sample.shape == other.shape and _nearly_all(np.abs(sample - other) <= CODEC_LEVELS)


def _nearly_all(pixels: NDArray[np.bool_]) -> bool:
    return bool(np.count_nonzero(pixels) >= PICTURE_SHARE * pixels.size)


def status_for_receivers(
    status: RunStatus, devices: Mapping[str, bool], failing: Collection[str], *, is_alive: bool, can_count: bool
) -> dict[str, Any]:
    """Return a status without counters, so that it changes rarely."""
    codes = sorted({problem.code for problem in status.problems})
    content: dict[str, Any] = {"alive": is_alive, "counting": can_count, "state": status.state, "problems": codes}
    if devices:
        rows = [
            {"device": name, "alive": devices[name], **({"failing": True} if name in failing else {})}
            for name in sorted(devices, key=lambda name: (devices[name], name not in failing, name))
        ]
        fitting = sum(size <= DEVICES_BYTES_MAX for size in accumulate(len(orjson.dumps(row)) for row in rows))
        content |= {"silent_devices": len(devices) - sum(devices.values()), "devices": rows[:fitting]}
    return content
