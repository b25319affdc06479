"""Corrects the count where two consecutive videos were not read one after the other.

Tracks break at such a seam: whoever is on a line is not counted, and whoever is in a zone enters it twice. So the
model's results at the loose ends are kept. Once both sides of a seam have been read, they are tracked again in order.
"""

import math
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from agent.features.streams.logic.events import Event, Tracks
from agent.features.streams.logic.file_times import SEAM_S, pause_s
from agent.features.streams.logic.totals import FIRST_FRAMES, Recording
from agent.logic.serving.model_answers import Result

EDGE_FRAMES: Final = 50
"""Kept on each side of a seam: ten seconds of motion at the usual rate."""
STRETCHES_MAX: Final = 64
"""Each missing video leaves one. With ten people in the picture, they take about 20 MB."""


class AnalysedFrame(NamedTuple):
    """An analysed frame."""

    at: float
    """Unix time of the recording."""
    result: Result
    size: tuple[int, int]
    events: Sequence[Event]
    occupied_zones: Sequence[str] = ()
    step_s: float = 0.0
    """The time since the frame before, on the clock of the tracks."""


class Correction(NamedTuple):
    """A crossing, zone entry or part of a stay that was missed (``change`` is 1) or counted too often (-1)."""

    event: Event
    change: int
    seam_at: float
    """Unix time of the last frame before the seam."""


@dataclass(eq=False)
class _Stretch:
    """Videos that follow each other without a gap."""

    began_at: float
    ended_at: float = 0.0
    head: list[AnalysedFrame] = field(default_factory=list)
    tail: deque[AnalysedFrame] = field(default_factory=lambda: deque(maxlen=EDGE_FRAMES))


class VideoBoundaries:
    """The loose ends of one stream on one folder."""

    def __init__(self) -> None:
        self._stretches: deque[_Stretch] = deque(maxlen=STRETCHES_MAX)
        self._current: _Stretch | None = None
        self._recording: Recording | None = None
        self._frames = 0
        self._tracked_at = 0.0

    def add(self, recording: Recording, look: AnalysedFrame, tracked_at: float, *, is_repeated: bool) -> None:
        """Note a frame of a video, with its time on the clock of the tracks."""
        stretch = self._current
        if stretch is None or self._follows_gap(stretch, recording, look):
            stretch = _Stretch(began_at=look.at)
            self._stretches.append(stretch)
        self._current = stretch
        self._recording = recording
        self._frames += 1

        step_s = tracked_at - self._tracked_at
        self._tracked_at = tracked_at
        counted_events = [event for event in look.events if self._is_counted(event)]
        look = look._replace(events=counted_events, step_s=step_s)

        stretch.ended_at = recording.began_at + recording.duration_s
        stretch.tail.append(look)
        if len(stretch.head) < EDGE_FRAMES:
            stretch.head.append(look)
            if is_repeated:  # what its first reading has counted is not known
                stretch.began_at = -math.inf

    def _follows_gap(self, stretch: _Stretch, recording: Recording, look: AnalysedFrame) -> bool:
        """Whether the frame begins a video that does not continue the stretch."""
        if recording == self._recording:
            return False
        return pause_s(stretch.ended_at, look.at, recording.duration_s) > 0

    def _is_counted(self, event: Event) -> bool:
        """In a stream's first frames, the totals count only crossings of lines."""
        return "line" in event or self._frames > FIRST_FRAMES

    def close(self, machine: Tracks) -> list[Correction]:
        """Join the video that has just ended to its neighbours."""
        corrections: list[Correction] = []
        if current := self._current:
            if earlier := next((other for other in self._stretches if _adjoin(other, current)), None):
                corrections += self._join(earlier, current, machine)
            if later := next((other for other in self._stretches if _adjoin(current, other)), None):
                corrections += self._join(current, later, machine)
                self._current = None  # the machine's tracks are not those of the joined end
        return corrections

    def _join(self, earlier: _Stretch, later: _Stretch, machine: Tracks) -> Iterator[Correction]:
        seam_at = earlier.tail[-1].at
        fresh_machine = replace(machine)
        # Whoever stood still was followed across the gap, whose time the late videos count too.
        yield from _stays_before(later.head[0], -1, seam_at)
        step_s = max(earlier.ended_at - seam_at, 0.0)
        later.head[0] = later.head[0]._replace(step_s=step_s)

        true_head = _track_again(fresh_machine, earlier, later)
        yield from _stays_before(true_head[0], 1, seam_at)
        for missed in _only_in(true_head, later.head):
            yield Correction(missed, 1, seam_at)
        for surplus in _only_in(later.head, true_head):
            yield Correction(surplus, -1, seam_at)

        later.began_at = earlier.began_at
        later.head = (earlier.head + true_head)[:EDGE_FRAMES]
        if len(true_head) < EDGE_FRAMES:
            later.tail = deque([*earlier.tail, *true_head], EDGE_FRAMES)
        self._stretches.remove(earlier)


def _track_again(machine: Tracks, earlier: _Stretch, later: _Stretch) -> list[AnalysedFrame]:
    """Return the frames after a seam, with the events that they would have had without it."""
    now = 0.0
    for look in earlier.tail:
        now += look.step_s
        machine.step(look.result, now, look.size)
    head = []
    for look in later.head:
        now += look.step_s
        events = machine.step(look.result, now, look.size)
        head.append(look._replace(events=events, occupied_zones=machine.occupied_zones()))
    return head


def _adjoin(earlier: _Stretch, later: _Stretch) -> bool:
    return earlier.ended_at < later.ended_at and abs(later.began_at - earlier.ended_at) <= SEAM_S


def _stays_before(look: AnalysedFrame, change: int, seam_at: float) -> Iterator[Correction]:
    for zone in look.occupied_zones:
        yield Correction({"event": "stayed", "zone": zone, "seconds": look.step_s, "at": seam_at}, change, seam_at)


def _only_in(looks: Sequence[AnalysedFrame], others: Sequence[AnalysedFrame]) -> Iterator[Event]:
    """Yield the events that the other reading lacks. The readings differ at the seam, so the last are paired first."""
    unpaired = [_counted_as(event) for look in others for event in look.events]
    for look in reversed(looks):
        for event in filter(_counted_as, look.events):
            if _counted_as(event) in unpaired:
                unpaired.remove(_counted_as(event))
            else:
                yield event | {"at": round(look.at, 3)}


def _counted_as(event: Event) -> tuple[str, str] | None:
    if "line" in event:
        return event["line"], event["way"]
    return (event["zone"], "entered") if "zone" in event and event["event"] == "entered" else None
