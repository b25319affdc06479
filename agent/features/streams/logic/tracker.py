"""Follows objects from frame to frame.

A track expects its object where its speed leads, and the nearest pairs are matched first. Distances count in sizes of
the box, because at five frames a second the boxes of a walker hardly overlap. A weak box can continue a track but not
begin one, as in ByteTrack (Zhang et al. 2022). A track ends only by frames that lack it, never by time alone: a still
scene sends few frames.
"""

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from agent.features.streams.logic.geometry import LineState, ZoneState
from agent.logic.serving.model_answers import DETECTIONS_MAX, Box, Detection, overlap

FRAMES_MIN: Final = 3
"""Frames with the object that confirm a track, and frames without it that can end one."""
LOST_S: Final = 2.0
PARKED_LOST_S: Final = 60.0
"""An object may be missing for as long as it had stood still, up to this time: headlights and passers-by hide it."""
GAP_S: Final = 5.0
"""After a longer time without frames, an object is recognized only in its old place."""
REACH: Final = 0.8
"""How far an object may be from its expected place, in sizes of its box."""
SAME_PLACE: Final = 0.5
"""The overlap from which two boxes show the same object, even if their classes differ."""
DECAY: Final = 0.7
"""The weight of a step in a track's speed, relative to the next step."""
WAY_S_MIN: Final = 0.15
"""A shorter time says more about the network than about an object's speed."""


def _centre(box: Box) -> complex:
    return complex(box[0] + box[2], box[1] + box[3]) / 2


def _moved(box: Box, centre: complex) -> Box:
    way = centre - _centre(box)
    return box[0] + way.real, box[1] + way.imag, box[2] + way.real, box[3] + way.imag


def size_of(box: Box) -> float:
    """Return the longer side."""
    return max(box[2] - box[0], box[3] - box[1])


@dataclass(slots=True, eq=False)
class Track:
    """One object."""

    label: str
    last: Detection
    began_at: float
    seen_at: float
    rest: tuple[Box, float]
    """The place that it has not left since that time."""
    id: int = 0
    """0 until the track is confirmed."""
    way: complex = 0j
    way_s: float = 0.0
    """Its recent steps and their duration. They are summed apart, because frames may arrive in bursts."""
    hits: int = 1
    misses: int = 0
    missed_at: float = 0.0
    """The first of the frames that have lacked it since it was seen."""
    lines: dict[str, LineState] = field(default_factory=lambda: defaultdict(LineState))
    zones: dict[str, ZoneState] = field(default_factory=lambda: defaultdict(ZoneState))

    @property
    def still_s(self) -> float:
        """How long it had stood still when it was last seen."""
        return self.seen_at - self.rest[1]

    def follow(self, found: Detection, now: float) -> None:
        """Move the track to its object's new box."""
        self.way = self.way * DECAY + _centre(found.box) - _centre(self.last.box)
        self.way_s = self.way_s * DECAY + min(now - self.seen_at, LOST_S)
        if overlap(self.rest[0], found.box) < SAME_PLACE:
            self.rest = found.box, now
        self.last, self.seen_at, self.hits, self.misses = found, now, self.hits + 1, 0

    def is_lost(self, now: float) -> bool:
        """Whether its object has been missing for too long."""
        if not self.id:
            return self.misses > 1
        return self.misses >= FRAMES_MIN and now - self.missed_at >= min(max(LOST_S, self.still_s), PARKED_LOST_S)


class Tracker:
    """The tracks of one camera."""

    def __init__(self, score_min: float) -> None:
        self.tracks: list[Track] = []
        self._score_min, self._last_id = score_min, 0

    def step(self, detections: Sequence[Detection], now: float) -> tuple[list[Track], list[Track]]:
        """Return the tracks that this frame confirms, and the confirmed ones that it ends."""
        free, unmatched = dict(enumerate(detections)), dict(enumerate(self.tracks))
        for _, row, column in sorted(self._pairs(detections, now)):
            if row in unmatched and column in free:
                unmatched.pop(row).follow(free.pop(column), now)
        for track in unmatched.values():
            track.missed_at = track.missed_at if track.misses else now
            track.misses += 1
        ended = [tracked for tracked in self.tracks if tracked.id and tracked.is_lost(now)]
        self.tracks = [tracked for tracked in self.tracks if not tracked.is_lost(now)]
        for found in free.values():
            may_begin = found.score >= self._score_min and len(self.tracks) < DETECTIONS_MAX
            if may_begin and all(
                tracked.misses or overlap(tracked.last.box, found.box) < SAME_PLACE for tracked in self.tracks
            ):
                self.tracks.append(Track(found.label, found, now, now, (found.box, now)))
        confirmed = [tracked for tracked in self.tracks if not tracked.id and tracked.hits >= FRAMES_MIN]
        for track in confirmed:
            track.id = self.new_id()
        return confirmed, ended

    def new_id(self) -> int:
        """Return a number that no track has had."""
        self._last_id += 1
        return self._last_id

    def _pairs(self, detections: Sequence[Detection], now: float) -> list[tuple[float, int, int]]:
        """Return the cost of each possible match, and the indices of its track and its box."""
        pairs, centres = [], [_centre(detection.box) for detection in detections]
        for row, track in enumerate(self.tracks):
            box, elapsed_s = track.last.box, now - track.seen_at
            stays = elapsed_s > GAP_S or (track.misses > 0 and track.still_s > LOST_S)
            expected, size = (
                _centre(box) + (0 if stays else track.way * elapsed_s / max(track.way_s, WAY_S_MIN)),
                size_of(box),
            )
            for column, found in enumerate(detections):
                is_weak = found.score < self._score_min
                distance = abs(centres[column] - expected) / size
                if distance > (REACH / 2 if is_weak else REACH) or (is_weak and not track.id):
                    continue
                if (stays or found.label != track.label) and overlap(_moved(box, expected), found.box) < SAME_PLACE:
                    continue
                doubts = is_weak + (track.misses > 0) + (not track.id) + (found.label != track.label)
                pairs.append(
                    (distance + abs(math.log(size_of(found.box) / size)) / 2 + doubts * REACH / 4, row, column)
                )
        return pairs
