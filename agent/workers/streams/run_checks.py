"""Finds what makes a run's results wrong although inputs arrive and the model answers."""

from collections.abc import Collection, Iterator, Mapping
from itertools import accumulate
from typing import Any, Final

import orjson

from agent.drivers.system.clock import monotonic_s
from agent.serving.model_signature import Signature
from agent.streams.answers import Result
from agent.streams.counting_rate import BLIND_S, CountingRate
from agent.streams.events import EventMachine, Tracks
from agent.streams.model_fit import CLASSES_SHOWN, SeenClasses, check_fit, listed_classes
from agent.wire.documents.stream import Stream
from agent.wire.internal.stream_messages import RunStatus, StreamProblem
from agent.workers.streams.sources.source import Frame, Reading

DEVICES_SHOWN: Final = 8
DEVICES_BYTES_MAX: Final = 48 << 10
"""A status must fit into an event."""
RATE_REACHED: Final = 0.8
"""With this share of its ``fps``, a stream is limited by that setting."""
BLACK_LEVEL, BLACK_SHARE = 20, 0.97
"""A picture is black if this share of it is no brighter. The rest may show a clock, or the words "no video"."""
BLACK_S: Final = 15.0
"""A camera that switches to its night mode is black for a shorter time."""


class RunChecks:
    """The checks of one stream on one source."""

    def __init__(self) -> None:
        self._rate, self._has_lines = CountingRate(), False
        self._checked: tuple[Stream, Signature] | None = None
        self._warning, self._classes = "", SeenClasses((), 0.0)
        self._black_since: float | None = None
        self.is_black = False
        """Whether a camera that should count has long shown nothing."""

    def require_fit(self, stream: Stream, signature: Signature) -> None:
        """Check each new version of the stream or the model; raises ``Misfit``."""
        if self._checked != (stream, signature):
            self._warning, self._checked = check_fit(stream, signature), (stream, signature)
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
        if not (should_count and isinstance(item, Frame) and not result.detections and _is_black(item)):
            self._black_since = None
        elif self._black_since is None:
            self._black_since = item.at
        self.is_black = self._black_since is not None and item.at - self._black_since >= BLACK_S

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
        if self.is_black:
            evidence = f"the picture of {source} is black, so stream {stream.name} cannot count"
            yield StreamProblem("stream-picture", evidence, "check the lens, the light and the cable", is_advice=True)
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
            seen = ", ".join(sorted(self._classes.names)[:CLASSES_SHOWN]) or "answers without a class"
            evidence = f"the model has given none of the classes of stream {stream.name} for {source}"
            yield StreamProblem("stream-classes", evidence, remedy, f"it has given {seen}; {remedy}", is_advice=True)


def _is_black(frame: Frame) -> bool:
    return bool((frame.pixels[::16, ::16] <= BLACK_LEVEL).mean() >= BLACK_SHARE)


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
