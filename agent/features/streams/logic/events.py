"""Turns a model's results into a stream's events: of tracks, of changes, or of all answers.

A machine knows neither the model nor the camera's timestamps, and measures in shares of the picture. So its tracks
survive a new version, a new resolution and a clock that jumps.
"""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

import orjson

from agent.features.streams.logic.decisions import decision_of
from agent.features.streams.logic.geometry import border_beyond, is_inside
from agent.features.streams.logic.line_sides import inner_side
from agent.features.streams.logic.source_spec import LOOK_EVERY_S
from agent.features.streams.logic.tracker import FRAMES_MIN, Track, Tracker, size_of
from agent.features.streams.logic.windows import SENSORS_MAX
from agent.foundation.errors import UsageError
from agent.logic.bundles.cell_values import find_label
from agent.logic.serving.model_answers import SCORE_MIN, Box, Detection, Result, scaled

Event: TypeAlias = dict[str, Any]
Shapes: TypeAlias = dict[str, list[list[float]]]
"""Lines or zones by name; each point is x and y in shares of the picture."""

MARGIN: Final = 0.1
"""How far a track must get clear of a line or zone, in sizes of its box."""
_INSET: Final = 1e-6
_NO_ANSWER: Final = object()
"""Differs from every answer, also from null."""
_LATE: Final = "late"
"""Stands in place of a zone, which no sensor has, for the state of a sensor's late readings."""


@dataclass(kw_only=True)
class EventMachine(ABC):
    """Makes the events of one stream and source."""

    lines: Shapes = field(default_factory=dict)
    zones: Shapes = field(default_factory=dict)
    inside: dict[str, str] = field(default_factory=dict)
    stay_s_max: dict[str, float] = field(default_factory=dict)
    classes: Collection[str] = ()
    score_min: float = 0.0
    """0: ``SCORE_MIN`` for boxes, and any score for a class."""
    frames_min: int = FRAMES_MIN
    """For how many frames a changed answer must last."""
    is_settled: bool = field(default=True, init=False)
    """False while further frames have to confirm something."""
    has_new_track: bool = field(default=False, init=False)
    _aspect: float = field(default=1.0, init=False)

    def step(self, result: Result, now: float, size: tuple[int, int] | None = None, key: str = "") -> list[Event]:
        """Return the events for a frame of this width and height, or for a window of the sensor ``key``.

        Raises:
            UsageError: tracks are wanted, and the result is not a detector's.
        """
        if size is not None and result.detections is not None:
            self._aspect, unit = size[0] / size[1], 1 / size[1]
            found = [seen for seen in result.detections if not self.classes or seen.label in self.classes]
            result = Result(tuple(Detection(seen.label, seen.score, scaled(seen.box, unit, unit)) for seen in found))
        return list(self._events(result, now, None if size else key))

    @abstractmethod
    def _events(self, result: Result, now: float, sensor: str | None) -> Iterator[Event]:
        """Yield the events; boxes are measured in heights of the picture."""

    def _points(self, shapes: Shapes) -> dict[str, list[complex]]:
        return {name: [complex(x * self._aspect, y) for x, y in points] for name, points in shapes.items()}

    def _foot(self, box: Box) -> complex:
        """Return the middle of the lower edge, kept within zones and lines that reach the picture's border."""
        return complex(min(max((box[0] + box[2]) / 2, _INSET), self._aspect - _INSET), min(box[3], 1 - _INSET))

    def _describe_detection(self, one: Detection) -> Event:
        box = [round(min(max(side, 0.0), 1.0), 4) for side in scaled(one.box, 1 / self._aspect, 1)]
        return {"class": one.label, "score": round(one.score, 3), "box": box}

    def _objects(self, result: Result) -> list[Event]:
        """Describe the boxes that count, with their zones if the source has any."""
        objects, zones = [], self._points(self.zones)
        for detection in result.only((), self.score_min or SCORE_MIN).detections or ():
            inside = [name for name, corners in zones.items() if is_inside(self._foot(detection.box), corners)]
            objects.append(self._describe_detection(detection) | ({"zones": inside} if zones else {}))
        return objects

    def is_unsure(self, result: Result) -> bool:
        """Whether a class has too low a score to count."""
        return result.label is not None and result.confidence is not None and result.confidence < self.score_min

    def _is_other_class(self, result: Result) -> bool:
        return bool(self.classes) and result.label is not None and find_label(result.label, self.classes) is None


class AllAnswers(EventMachine):
    """Reports every answer."""

    def _events(self, result: Result, now: float, sensor: str | None) -> Iterator[Event]:
        if result.detections is not None:
            yield {"event": "answer", "answer": self._objects(result)}
        elif not self.is_unsure(result) and not self._is_other_class(result):
            yield {"event": "answer", "answer": result.value} | _class_of(result)
        for zone, part in result.zones.items():
            yield from (event | {"zone": zone} for event in self._events(part, now, sensor))


@dataclass(kw_only=True)
class Changes(EventMachine):
    """Reports the first answer and each new decision: a class, a value, or the number of objects of each class."""

    _states: dict[tuple[str | None, str], tuple[Any, list[Event]]] = field(default_factory=dict, init=False)
    """By sensor and zone: the answer last reported, and the unbroken run of other answers since."""

    def _events(self, result: Result, now: float, sensor: str | None) -> Iterator[Event]:  # noqa: ARG002 - counts frames
        self.is_settled = True
        for seen in self._answers(result):
            key = sensor, seen.get("zone", "")
            previous, run = self._states.pop(key, (_NO_ANSWER, []))
            run = [] if self._decision(seen["answer"], result) == self._decision(previous, result) else [seen, *run]
            if len(run) >= (self.frames_min if sensor is None else 1):
                answers = [self._decision(event["answer"], result) for event in run]
                usual = run[answers.index(max(answers, key=answers.count))]
                yield {"event": "changed", **usual, "previous": None if previous is _NO_ANSWER else previous}
                previous, run = usual["answer"], []
            self._states[key] = previous, run
            self.is_settled &= not run
        while len(self._states) > SENSORS_MAX:
            del self._states[next(iter(self._states))]

    def step_late(self, result: Result, now: float, sensor: str, *, follows_late: bool) -> list[Event]:
        """Compare a buffered reading with the buffered one before it, even if new readings have come in between."""
        present, late = (sensor, ""), (sensor, _LATE)
        reported = self._states.get(present)
        if follows_late and late in self._states:
            self._states[present] = self._states.pop(late)
        events = self.step(result, now, key=sensor)
        if present in self._states:
            self._states[late] = self._states[present]
        if reported and not events:
            self._states[present] = reported
        return events

    def forget(self, meets: Callable[[Event], bool | None]) -> None:
        """Drop these answers, which the next event would repeat as ``previous``."""
        self._states = {
            key: state for key, state in self._states.items() if not meets({"topic": key[0], "answer": [*state]})
        }

    def _decision(self, answer: Any, result: Result) -> Any:
        return decision_of(answer, self.score_min) if result.detections is None else answer

    def _answers(self, result: Result) -> Iterator[Event]:
        if result.detections is not None:
            objects = self._objects(result)
            yield {"answer": dict(Counter(detection["class"] for detection in objects))}
            for zone in self.zones:
                yield {
                    "zone": zone,
                    "answer": dict(Counter(detection["class"] for detection in objects if zone in detection["zones"])),
                }
        elif result.label is None:
            # As the event will show it: NaN, which differs from itself, becomes null.
            yield {"answer": orjson.loads(orjson.dumps(_without_probabilities(result.value)))}
        elif not self.is_unsure(result):
            yield {"answer": None} if self._is_other_class(result) else {"answer": result.label} | _class_of(result)
        for zone, part in result.zones.items():
            yield from ({"zone": zone} | seen for seen in self._answers(part))


@dataclass(kw_only=True)
class Tracks(EventMachine):
    """Reports objects that enter or leave the picture or a zone, stay too long, or cross a line."""

    tracker: Tracker = field(init=False)
    _has_looked: bool = field(default=False, init=False)
    """What the first frame shows at the border may have stood there for long."""

    def __post_init__(self) -> None:
        """Begin without tracks."""
        self.tracker = Tracker(self.score_min or SCORE_MIN)

    def occupied_zones(self) -> list[str]:
        """Return a zone's name for each object that the last frame has shown in it."""
        seen = (track for track in self.tracker.tracks if not track.misses)
        return [name for track in seen for name, zone in track.zones.items() if zone.is_in]

    def redraw(self, lines: Shapes, zones: Shapes, inside: dict[str, str], stay_s_max: dict[str, float]) -> None:
        """Keep the tracks, so that nobody enters a zone twice. A line that moves past an object is no crossing."""
        for track in self.tracker.tracks:
            for name in [name for name in track.lines if lines.get(name) != self.lines[name]]:
                del track.lines[name]
            for name in track.zones.keys() - zones.keys():
                del track.zones[name]
        self.lines, self.zones, self.inside, self.stay_s_max = lines, zones, inside, stay_s_max

    def _events(self, result: Result, now: float, sensor: str | None) -> Iterator[Event]:
        if result.detections is None or sensor is not None:
            raise UsageError(
                'events = "tracks" needs boxes, and the model\'s response has none',
                mend='use a detector (docs/streams/models.md lists the forms of boxes), or set events = "changes"',
            )
        confirmed, ended = self.tracker.step(result.detections, now)
        self.has_new_track = bool(confirmed)
        self.is_settled = all(tracked.id and not tracked.misses for tracked in self.tracker.tracks)
        yield from (self._event("entered", tracked) for tracked in confirmed)
        lines, zones = self._points(self.lines), self._points(self.zones)
        for track in (tracked for tracked in self.tracker.tracks if not tracked.misses):
            foot, margin = self._foot(track.last.box), MARGIN * size_of(track.last.box)
            for name, (start, end) in lines.items():
                # A crossing takes three frames, so its track is confirmed.
                if start != end and (direction := track.lines[name].step(foot, margin, start, end)):
                    yield self._crossed(track, name, direction)
                if track.hits == 1 and self._has_looked and (border := self._border(track, end - start)):
                    track.lines[name].come_from(border, start, end)
            for name, corners in zones.items() if track.id else ():
                yield from self._in_zone(track, name, has_changed=track.zones[name].step(foot, margin, corners, now))
        self._has_looked = True
        for track in ended:
            for name, state in track.lines.items():
                start, end = lines[name]
                if (border := self._border(track, end - start)) and (direction := state.leave_by(border, start, end)):
                    yield self._crossed(track, name, direction)
            yield from (
                self._left(track, zone.entered_at, zone=name) for name, zone in track.zones.items() if zone.is_in
            )
            yield self._left(track, track.began_at)

    def _in_zone(self, track: Track, name: str, *, has_changed: bool) -> Iterator[Event]:
        zone, limit_s = track.zones[name], self.stay_s_max.get(name)
        stay_s = track.seen_at - zone.entered_at
        if has_changed and zone.is_in:
            yield self._event("entered", track, zone=name)
        elif has_changed:
            yield self._left(track, zone.entered_at, zone=name)
        elif zone.is_in and not zone.has_overstayed and limit_s and stay_s >= limit_s:
            zone.has_overstayed = True
            yield self._event("overstayed", track, zone=name, seconds=round(stay_s, 1))
        if zone.is_in and limit_s and 0 < limit_s - stay_s <= LOOK_EVERY_S:
            self.is_settled = False  # the next look at a still scene would be too late

    def _border(self, track: Track, line: complex) -> complex | None:
        box = track.last.box
        return border_beyond(box, self._foot(box), line, self._aspect, MARGIN * size_of(box)) if line else None

    def _crossed(self, track: Track, line: str, direction: str) -> Event:
        is_in = track.lines[line].side == inner_side(self.lines[line], self.inside.get(line))
        return self._event("crossed", track, line=line, direction=direction, way="in" if is_in else "out")

    def _event(self, kind: str, track: Track, **more: object) -> Event:
        return {"event": kind, **more, "track": track.id, **self._describe_detection(track.last), "class": track.label}

    def _left(self, track: Track, since: float, **more: object) -> Event:
        return self._event("left", track, **more, seconds=round(track.seen_at - since, 1))


def event_machine(events: str, **options: Any) -> EventMachine:
    """Return the machine for a stream's ``events``; ``options`` are fields of ``EventMachine``."""
    machines: dict[str, type[EventMachine]] = {"tracks": Tracks, "changes": Changes, "all": AllAnswers}
    return machines[events](**options)


def may_be_overtaken(event: Event) -> bool:
    """Whether newer readings of its device may have been answered before this event's."""
    return "retried" in event or "late" in event


def _class_of(result: Result) -> Event:
    score = {} if result.confidence is None else {"score": round(result.confidence, 3)}
    return {} if result.label is None else {"class": result.label, **score}


def _without_probabilities(value: Any) -> Any:
    """Reduce the classes within an answer to their names, because their probabilities always change."""
    if not isinstance(value, dict):
        return value
    if value.keys() == {"class", "probabilities"}:
        return value["class"]
    return {name: _without_probabilities(child) for name, child in value.items()}
