"""Network coordinates: estimate the round trip to a member that was never measured.

Each measured round trip is a spring between two sites, and a site moves a little along each spring
until the springs disagree least. A place has ``DIMENSIONS`` Euclidean coordinates for the wide-area
network and a height for the access link, which every packet crosses:

    distance = |place - place'| + height + height' + adjustment + adjustment'

Sources: Dabek, Cox, Kaashoek, Morris 2004 (Vivaldi), section 3.5 and figure 3 (adaptive timestep),
section 5.4 (height); Ledlie, Gardner, Seltzer 2007, sections 4.1 (latency filter, see
``round_trip``) and 4.2 (gravity); Lee et al. 2010 (adjustment term). hashicorp/serf's package
``coordinate`` combines the same parts; comments give the reason where this differs.

A member may lie about its own coordinate. So all values are finite and at most ``BOUND_S``, and one
sample moves this site by at most ``STEP_S_MAX`` and by at most ``GAIN`` of the round trip it
measured itself.
"""

import math
from collections import deque
from functools import lru_cache
from itertools import pairwise
from typing import Final, Self

from agent.foundation.frozen_struct import Struct
from agent.foundation.randomness import Rng

DIMENSIONS: Final = 4
"""Besides the height; 3 and 5 were no better in simulated networks of 5 and 50 sites."""
GAIN: Final = 0.25
"""'c_c' of figure 3: the share of a disagreement that one sample may correct."""
ERROR_GAIN: Final = 0.25
"""'c_e' of figure 3: how fast the confidence follows the samples."""
ERROR_MAX: Final = 1.5
"""Relative error before the first sample, and the largest that is accepted."""
ERROR_VAGUE: Final = 0.5
"""Above this error a site's place will soon change, so ask for it again."""
ERROR_MIN: Final = 0.02
"""Clock and scheduler allow no better accuracy; also keeps the weights finite."""
HEIGHT_S_MIN: Final = 10e-6
FIRST_HEIGHT: Final = 0.01
"""Height after the first sample, as a share of its round trip. Heights move in proportion to
themselves (section 5.4), so one that starts at nearly nothing would take minutes to grow."""
NOISE_S: Final = 0.001
"""Smaller disagreements are scheduling noise (Ledlie section 4.3 uses 3 ms); without this limit,
sites on a LAN would never stop moving."""
GRAVITY_S: Final = 0.001
GRAVITY_RHO_S: Final = 0.256
"""Pull to the origin of one sample, ``GRAVITY_S * (|place| / GRAVITY_RHO_S)^2`` (Ledlie 4.2, rho =
2^8 ms): keeps the whole cluster from drifting, and is below the noise near the origin."""
ADJUSTMENT_WINDOW: Final = 20
"""Samples in the mean of what the geometry cannot explain (serf: 20)."""
ADJUSTMENT_SAMPLES_MIN: Final = 8
"""With fewer samples the place itself still moves and explains the difference."""
STEP_S_MAX: Final = 0.1
"""Longest move caused by one sample."""
ROUND_TRIP_S_MAX: Final = 10.0
"""A longer one is a stall, not a distance."""
BOUND_S: Final = 8.0
"""Largest value of each part of a coordinate; 24 bits of microseconds hold 8.38 s."""
RELAXED_MAX: Final = 8
"""Earlier measurements used again with each new one; see ``Position.observe``."""
RELAXED_SAMPLES: Final = 100
RELAXED_ERROR: Final = 0.03
"""They are used again for ``RELAXED_SAMPLES`` samples after a start, and while the error is above
this."""

COORDINATE_BYTES: Final = 3 * (DIMENSIONS + 2) + 1
UNPACKED_MAX: Final = 4096
"""Size of the cache of unpacked coordinates (1 MB): a member sends the same one for hours, and routing needs it
often."""
_MICRO: Final = 1e6
_ERROR_UNITS: Final = 100


class Coordinate(Struct):
    """Place of one site in the network, in seconds; every part is finite and within ``BOUND_S``."""

    place: tuple[float, ...]
    height_s: float
    adjustment_s: float
    error: float
    """Its owner's estimate of its own relative error, 0 to ``ERROR_MAX``."""

    @property
    def is_valid(self) -> bool:
        """Whether it is finite, within the bounds, and of this geometry."""
        return (
            len(self.place) == DIMENSIONS
            and all(abs(part) <= BOUND_S for part in (*self.place, self.adjustment_s))
            and 0 < self.height_s <= BOUND_S
            and 0 <= self.error <= ERROR_MAX
        )

    @staticmethod
    def is_vague(data: bytes) -> bool:
        """Whether packed bytes hold no coordinate, or one whose error is still large."""
        return len(data) != COORDINATE_BYTES or data[-1] > ERROR_VAGUE * _ERROR_UNITS

    def distance_s(self, other: Self) -> float:
        """The estimated round trip between two sites, > 0."""
        plain_s = self.plain_distance_s(other)
        adjusted_s = plain_s + self.adjustment_s + other.adjustment_s
        return adjusted_s if adjusted_s > 0 else plain_s

    def plain_distance_s(self, other: Self) -> float:
        """The distance without the adjustments (Vivaldi section 5.4)."""
        return math.dist(self.place, other.place) + self.height_s + other.height_s

    def moved_s(self, other: Self) -> float:
        """How far two coordinates of one site are apart: the most that any distance changed."""
        return math.dist(self.place, other.place) + abs(
            self.height_s + self.adjustment_s - other.height_s - other.adjustment_s
        )

    def pack(self) -> bytes:
        """``COORDINATE_BYTES`` bytes: microseconds in 24 bits each, the error in hundredths."""
        parts = (*self.place, self.adjustment_s, self.height_s)
        micros = b"".join(round(part * _MICRO).to_bytes(3, "big", signed=True) for part in parts)
        return micros + bytes((round(self.error * _ERROR_UNITS),))

    @staticmethod
    @lru_cache(UNPACKED_MAX)
    def unpack(data: bytes) -> "Coordinate | None":
        """The inverse of ``pack``; None for anything else (also for a later geometry)."""
        if len(data) != COORDINATE_BYTES:
            return None
        bounds = range(0, COORDINATE_BYTES, 3)
        *place, adjustment_s, height_s = (
            int.from_bytes(data[low:high], "big", signed=True) / _MICRO for low, high in pairwise(bounds)
        )
        found = Coordinate(tuple(place), max(height_s, HEIGHT_S_MIN), adjustment_s, data[-1] / _ERROR_UNITS)
        return found if height_s >= 0 and found.is_valid else None


UNKNOWN: Final = Coordinate((0.0,) * DIMENSIONS, HEIGHT_S_MIN, 0.0, ERROR_MAX)
"""A site's coordinate before its first sample."""


class Position:
    """This site's own coordinate, updated by measurements."""

    def __init__(self, rng: Rng, start: Coordinate | None = None) -> None:
        """Start at ``start`` with at least half of the largest error.

        Args:
            rng: gives the direction in which two sites at the same place separate.
            start: a valid coordinate from before the restart, or None.
        """
        self._rng = rng
        self._residues: deque[float] = deque(maxlen=ADJUSTMENT_WINDOW)
        self._measured: dict[bytes, tuple[Coordinate, float]] = {}
        self.samples = 0
        """Measurements since the start."""
        if start is None or not start.is_valid:
            start = UNKNOWN
        self._place = list(start.place)
        self._height_s, self._adjustment_s = start.height_s, start.adjustment_s
        self._error = max(start.error, ERROR_MAX / 2)
        self._update_coordinate()

    def observe(self, site: bytes, other: Coordinate, round_trip_s: float) -> bool:
        """Take one filtered round trip to ``site`` at ``other``; False if it is invalid.

        While this site is new, it also uses the last measurements of up to ``RELAXED_MAX`` other
        sites again. Probes are seconds apart, so that finding its place would otherwise take
        minutes.
        """
        if not other.is_valid or not 0 < round_trip_s <= ROUND_TRIP_S_MAX:
            return False
        self.samples += 1
        if self.coordinate == UNKNOWN:
            self._height_s = max(FIRST_HEIGHT * round_trip_s, HEIGHT_S_MIN)
        if self._error > RELAXED_ERROR:
            for remembered, measured_s in self._measured.values():
                self._pull(remembered, measured_s)
        self._pull(other, round_trip_s)
        self._remember(site, other, round_trip_s)
        self._adjust(other, round_trip_s)
        self._update_coordinate()
        return True

    def _update_coordinate(self) -> None:
        self.coordinate = Coordinate(tuple(self._place), self._height_s, self._adjustment_s, self._error)

    def _remember(self, site: bytes, other: Coordinate, round_trip_s: float) -> None:
        self._measured.pop(site, None)
        if self.samples >= RELAXED_SAMPLES:
            self._measured.clear()
            return
        self._measured[site] = (other, round_trip_s)
        if len(self._measured) > RELAXED_MAX:
            del self._measured[next(iter(self._measured))]

    def _pull(self, other: Coordinate, round_trip_s: float) -> None:
        """One spring: figure 3 of the Vivaldi paper, with the height vectors of section 5.4."""
        place = self._place
        flat_s, up_s = math.dist(place, other.place), self._height_s + other.height_s
        gap_s = round_trip_s - flat_s - up_s
        if abs(gap_s) < NOISE_S:
            gap_s = 0.0
        mine, theirs = max(self._error, ERROR_MIN), max(other.error, ERROR_MIN)
        weight = mine / (mine + theirs)
        share = ERROR_GAIN * weight
        sample_error = min(abs(gap_s) / round_trip_s, ERROR_MAX)
        self._error = min(sample_error * share + self._error * (1 - share), ERROR_MAX)
        if gap_s:
            most_s = min(GAIN * round_trip_s, STEP_S_MAX)
            self._push(other, flat_s, up_s, _bounded(GAIN * weight * gap_s, most_s))
        far_s = math.hypot(*place)
        gravity = GRAVITY_S * far_s / (GRAVITY_RHO_S * GRAVITY_RHO_S)
        if gravity > 0:
            keep = 1.0 - min(gravity, GAIN)
            place[:] = [at * keep for at in place]

    def _push(self, other: Coordinate, flat_s: float, up_s: float, force_s: float) -> None:
        """Move by ``force_s`` along the unit vector from ``other`` to here; back if negative."""
        place = self._place
        if flat_s > HEIGHT_S_MIN:
            stride = force_s / (flat_s + up_s)
            place[:] = [
                _bounded(at + stride * (at - there), BOUND_S) for at, there in zip(place, other.place, strict=True)
            ]
            self._height_s = min(max(self._height_s + stride * up_s, HEIGHT_S_MIN), BOUND_S)
            return
        direction = [self._rng.uniform(-1.0, 1.0) for _ in place]
        stride = force_s / (math.hypot(*direction) or 1.0)
        for axis, along in enumerate(direction):
            place[axis] = _bounded(place[axis] + stride * along, BOUND_S)

    def _adjust(self, other: Coordinate, round_trip_s: float) -> None:
        """Update the adjustment: half the mean gap between measured and estimated round trips (Lee et al. 2010)."""
        plain_s = math.dist(self._place, other.place) + self._height_s + other.height_s
        self._residues.append(round_trip_s - plain_s)
        if len(self._residues) >= ADJUSTMENT_SAMPLES_MIN:
            mean_s = sum(self._residues) / len(self._residues)
            self._adjustment_s = _bounded(mean_s / 2, STEP_S_MAX)


def _bounded(value: float, most: float) -> float:
    return min(max(value, -most), most)
