"""Chooses the inputs that a data set keeps: half at random, and half because the model is in doubt.

Each half has a token bucket, which spreads the day's samples over the day. Doubt alone would not do, because a model
can be confidently wrong.
"""

import math
from collections import defaultdict
from dataclasses import dataclass, field
from random import Random
from typing import Final, Literal, NamedTuple, TypeAlias

from agent.logic.serving.model_answers import SCORE_MIN, Result

Reason: TypeAlias = Literal["random", "doubt", "missed", "disputed", "feedback"]
"""Why a sample was kept; ``missed``: the frame moved, and the model found nothing."""

DAY_S: Final = 86_400
BURST_S: Final = 3600
"""A bucket saves up this much time's samples, for requests that come in bursts."""
REMEMBERED_MAX: Final = 400
"""Weights follow about so many of the latest samples."""
SURE: Final = 0.7
UNSURE_BOX_MIN: Final = 0.25
"""Detectors give weaker boxes in nearly every picture."""


class Pause(NamedTuple):
    """The time in which a camera shows the same as in a frame that was taken. Recordings come in any order."""

    taken_at: float = 0.0
    length_s: float = 0.0

    def covers(self, at: float) -> bool:
        """Whether a frame of this time is left out."""
        return abs(at - self.taken_at) < self.length_s


@dataclass(slots=True)
class _Source:
    pause: Pause = field(default_factory=Pause)
    has_tracks: bool = False
    has_new_track: bool = False
    """Whether a track has begun since the source's last sample."""


class Sampler:
    """The choice for one data set."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._tokens = {"random": 0.0, "doubt": 0.0}
        self._filled_at = -math.inf
        self._sources: defaultdict[str, _Source] = defaultdict(_Source)
        self._seen, self._kept = [0.0, 0.0], [0.0, 0.0]
        """How many answers without doubt, and with it."""
        self.weight = 1.0
        """Of the last chosen input: the share of its kind in the traffic, divided by that among the samples."""

    def choose(
        self,
        result: Result,
        now: float,
        per_day: int,
        source: str = "",
        *,
        moved: bool = True,
        new_track: bool = False,
        recorded_at: float = 0.0,
    ) -> Reason | None:
        """Return why the input with this answer is kept, or None. ``source`` is empty for an application's request."""
        if not per_day:
            return None
        rate = per_day / DAY_S / 2
        for name, tokens in self._tokens.items():
            self._tokens[name] = min(max(1.0, rate * BURST_S), tokens + (now - self._filled_at) * rate)
        self._filled_at = now
        if not source:
            return self._take(result)
        state = self._sources[source]
        state.has_tracks |= new_track
        state.has_new_track |= new_track
        is_missed = result.only().detections == ()
        is_same_track = state.has_tracks and not state.has_new_track and not is_missed
        if state.pause.covers(recorded_at or now) or not moved or is_same_track:
            return None
        if (reason := self._take(result, is_missed=is_missed, is_recorded=bool(recorded_at))) is not None:
            # Neighbouring frames are nearly the same, and a busy camera must leave samples for the others.
            pause_s = self._random.uniform(0.5, 1.0) * len(self._sources) * DAY_S / per_day
            state.pause = Pause(recorded_at or now, pause_s)
            state.has_new_track = False
        return reason

    def _take(self, result: Result, *, is_missed: bool = False, is_recorded: bool = False) -> Reason | None:
        # A model without a confidence has no doubts, so both halves are random.
        is_wanted = is_missed or result.confidence is None or _is_doubtful(result)
        # A comparison sees few frames of a recording as they pass, so it needs random samples even from full buckets.
        lead = self._tokens["doubt"] - self._tokens["random"]
        bucket = "doubt" if is_wanted and (lead > 0 if is_recorded else lead >= 0) else "random"
        self._seen[is_wanted] += 1
        if self._tokens[bucket] < 1:
            return None
        self._tokens[bucket] -= 1
        self._kept[is_wanted] += 1
        self.weight = self._seen[is_wanted] * sum(self._kept) / (sum(self._seen) * self._kept[is_wanted])
        if sum(self._kept) > REMEMBERED_MAX:
            self._seen, self._kept = ([count / 2 for count in counts] for counts in (self._seen, self._kept))
        if bucket == "random" or result.confidence is None:
            return "random"
        return "missed" if is_missed else "doubt"


def _is_doubtful(result: Result) -> bool:
    if result.detections and result.detections[0].score >= SCORE_MIN:
        return any(UNSURE_BOX_MIN <= detection.score < SURE for detection in result.detections)
    return (result.confidence or 0.0) < SURE
