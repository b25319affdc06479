"""Judges from the tracks whether frames come often enough for counting.

No fixed rate would do: one frame a second is enough for a car park, and three are too few above a narrow door.
"""

from collections import deque
from collections.abc import Sequence
from statistics import median
from typing import Final

from agent.features.streams.logic.tracker import REACH, Track, size_of
from agent.logic.serving.model_answers import Box

STEP_FAST: Final = 0.3
JUMP_MAX: Final = 3.0
"""Ways between two frames, in sizes of the box. A box that appears further away is another object."""
SLOW_S: Final = 0.45
"""With less time between frames, a box that shows once is taken for an error of the model."""
BLIND_S: Final = 2.0
"""With more, people pass a door unseen."""
OBJECTS_JUDGED, LOST_MIN, LOST_SHARE = 20, 3, 0.2
"""The rate is too low if so many of the latest objects were lost. A few are lost at any rate."""
REMEMBERED_S: Final = 600.0
RECOVERY: Final = 1.5
"""A loss no longer counts once the rate is so many times higher."""


class CountingRate:
    """Watches the tracks of one camera."""

    def __init__(self) -> None:
        self._young: dict[Track, Box] = {}
        """The tracks that are not confirmed yet, with their first boxes."""
        self._missed: dict[Track, float] = {}
        """Those of them that seem lost to the rate, with the time between the frames then."""
        self._outcomes: deque[tuple[float, float]] = deque(maxlen=OBJECTS_JUDGED)
        """When an object was judged, and that time between frames; 0 if it was followed."""
        self._intervals: deque[float] = deque(maxlen=7)
        self._last_at = 0.0
        self._had_motion = False

    @property
    def interval_s(self) -> float:
        """The usual time between frames while something moves; 0 if it is not known yet."""
        return median(self._intervals) if len(self._intervals) >= LOST_MIN else 0.0

    @property
    def loses_objects(self) -> bool:
        """Whether many recent objects were too fast for the present rate."""
        recent = [interval_s for at, interval_s in self._outcomes if self._last_at - at < REMEMBERED_S]
        lost = sum(0 < interval_s < RECOVERY * self.interval_s for interval_s in recent)
        return lost >= max(LOST_MIN, LOST_SHARE * len(recent))

    def step(self, tracks: Sequence[Track], now: float, *, has_motion: bool = True) -> None:
        """Take the tracks after a frame."""
        interval_s = now - self._last_at
        present = set(tracks)
        if self._had_motion:
            self._intervals.append(interval_s)
        born = [track for track in tracks if track.hits == 1 and not track.misses]
        for track, first in list(self._young.items()):
            if not track.misses:
                self._missed.pop(track, None)
            elif track.misses == 1 and self._had_motion and _is_too_fast(track, first, born, interval_s):
                self._missed[track] = interval_s
            if track.id or track not in present:
                del self._young[track]
                if track.id or track in self._missed:
                    self._outcomes.append((now, self._missed.pop(track, 0.0)))
        self._young |= {track: track.last.box for track in born}
        self._last_at = now
        self._had_motion = has_motion


def _is_too_fast(track: Track, first: Box, born: Sequence[Track], interval_s: float) -> bool:
    """Whether speed explains why a young track is missing in this frame."""
    if track.hits > 1:
        return _way(first, track.last.box) > STEP_FAST
    has_jumped = any(new.label == track.label and REACH < _way(first, new.last.box) < JUMP_MAX for new in born)
    return has_jumped or interval_s > SLOW_S


def _way(start: Box, end: Box) -> float:
    across, down = ((end[side] + end[side + 2] - start[side] - start[side + 2]) / 2 for side in (0, 1))
    return abs(complex(across, down)) / size_of(start)
