"""Adds up a stream's tracks by quarter of an hour, and notes when the stream could see.

Every time zone's hours and days consist of whole quarters of UTC, so the zone matters only when totals are read.
Only seen time is recorded. All other time is blind, including that in which the site was off.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:  # the control process reads totals, and needs no tracker
    from agent.features.streams.logic.events import Event, Tracks

QUARTER_S: Final = 900
KEPT_DAYS: Final = 800
"""Enough to compare a year with the one before."""
PAUSE_S_MAX: Final = 2.0
"""A track survives this long without frames, so a shorter pause is no gap."""
HIDDEN_S_MAX: Final = 70.0
"""How long an object in a zone may be hidden in a still scene, and still spend that time there."""
FIRST_FRAMES: Final = 4
"""Whoever enters a zone within these was there before the stream began, and is not counted again after a restart."""


class Series(NamedTuple):
    """A line or zone, as one stream counts it."""

    stream: str
    source: str
    kind: str
    name: str


class Recording(NamedTuple):
    """The content of a file in a watched folder."""

    key: bytes
    """The same for each copy."""
    began_at: float
    duration_s: float = 0.0
    is_dated: bool = False
    """Whether it is a video whose name gives its start. Other times are too unsure to show that files overlap."""


@dataclass(slots=True)
class Quarter:
    """The totals of one series in a quarter of an hour. Parts can be added in any order."""

    entered: int = 0
    exited: int = 0
    entered_s: float = 0.0
    """Line: the sum of the times from each entry to the quarter's end. Zone: the time spent in it."""
    exited_s: float = 0.0
    """Line: the same for exits. Zone: the length of the stays that have ended."""
    present: int = 0
    present_at: float = 0.0
    """Zone: how many were in it at the latest frame, and when that was."""


@dataclass(slots=True)
class Totals:
    """What is known about one series."""

    quarters: defaultdict[int, Quarter] = field(default_factory=lambda: defaultdict(Quarter))
    """By their start in Unix time."""
    seen: list[tuple[float, float]] = field(default_factory=list)


def quarter_of(unix_s: float) -> int:
    """Return the start of the quarter."""
    return int(unix_s // QUARTER_S * QUARTER_S)


def by_quarter(start: float, end: float) -> Iterator[tuple[int, float]]:
    """Yield each quarter between two Unix times, and how many of its seconds lie between them."""
    for quarter in range(quarter_of(start), math.ceil(end), QUARTER_S):
        yield quarter, min(end, quarter + QUARTER_S) - max(start, quarter)


class Tally:
    """Follows the frames of one stream and source."""

    def __init__(self, stream: str, source: str) -> None:
        self._names = stream, source
        self._unsaved: defaultdict[Series, Totals] = defaultdict(Totals)
        self._machine: Tracks | None = None
        self._counted_at = -math.inf
        self._spent_from = -math.inf
        """Earlier time in zones has been added, or was blind: a late video may still show it."""
        self._seen_at: dict[int, float] = {}
        """When each track was last in a frame."""
        self._frames = 0

    def take(self) -> dict[Series, Totals]:
        """Return what has been added since the last call."""
        taken = self._unsaved
        self._unsaved = defaultdict(Totals)
        return taken

    def see(self, machine: "Tracks", at: float, step_s: float, *, can_count: bool, is_repeated: bool) -> None:
        """Note a frame of this Unix time, which was due at most ``step_s`` after the one before."""
        before = self._counted_at
        self._counted_at = at if can_count else -math.inf
        if is_repeated or not (can_count and 0 < at - before <= step_s + PAUSE_S_MAX):
            self._spent_from = at
        else:
            self._add_seen(machine, before, at)

    def see_still_end(self, machine: "Tracks", still_s: float, ended_at: float) -> None:
        """Note that nothing has moved for ``still_s`` after the last frame, in a video that has ended."""
        if (until := min(self._counted_at + still_s, ended_at)) > self._counted_at:
            self._add_seen(machine, self._counted_at, until)
            for track in machine.tracker.tracks:
                for zone, state in track.zones.items():
                    if state.is_on and not track.misses:
                        self._add_spent(zone, self._counted_at, until)
            self._spent_from = until

    def _add_spent(self, zone: str, since: float, until: float) -> None:
        if (since := max(since, self._spent_from)) < until:
            for quarter, spent_s in by_quarter(since, until):
                self._of("zone", zone).quarters[quarter].entered_s += spent_s

    def _add_seen(self, machine: "Tracks", before: float, at: float) -> None:
        for kind, names in (("line", machine.lines), ("zone", machine.zones)):
            for name in names:
                self._of(kind, name).quarters.setdefault(quarter_of(at), Quarter())  # seen time expires with it
                seen = self._of(kind, name).seen
                seen.append((seen.pop()[0] if seen and seen[-1][1] == before else before, at))

    def count(self, machine: "Tracks", events: Sequence["Event"], at: float, *, is_repeated: bool = False) -> None:
        """Add a frame's events, and the time spent in zones, unless an earlier reading of the frame has added them."""
        if machine is not self._machine:
            self._machine = machine
            self._seen_at = {}
            self._frames = 0
        self._frames += 1
        tracks = [track for track in machine.tracker.tracks if track.id]
        before = self._seen_at
        self._seen_at = {track.id: before.get(track.id, at) if track.misses else at for track in tracks}
        if is_repeated:
            return
        for event in events:  # a track's end may be noticed only in the next clip, hours later
            self._add(event, self._seen_at.get(event["track"]) or before.get(event["track"], at))
        for zone in machine.zones:
            quarters = self._of("zone", zone).quarters
            states = {track.id: track.zones[zone] for track in tracks if zone in track.zones}
            latest = quarters[quarter_of(at)]
            latest.present = sum(state.is_in for state in states.values())
            latest.present_at = at
            for track in states.keys() & before.keys():
                if states[track].is_on and 0 < self._seen_at[track] - before[track] <= HIDDEN_S_MAX:
                    self._add_spent(zone, before[track], at)

    def correct(self, event: "Event", change: int, seam_at: float) -> None:
        """Add or take back a crossing, or a stay in a zone that a seam between two videos has cut in two."""
        self._add(event, event["at"], change)
        if event["event"] == "entered":
            self._of("zone", event["zone"]).quarters[quarter_of(seam_at)].exited += change

    def _add(self, event: "Event", at: float, change: int = 1) -> None:
        kind = "line" if "line" in event else "zone"
        if kind not in event:
            return
        quarter = self._of(kind, event[kind]).quarters[quarter_of(at)]
        rest_s = quarter_of(at) + QUARTER_S - at
        match event.get("way", event["event"]):
            case "in":
                quarter.entered += change
                quarter.entered_s += change * rest_s
            case "entered" if self._frames > FIRST_FRAMES:
                quarter.entered += change
            case "out" | "left":
                quarter.exited += change
                quarter.exited_s += change * event.get("seconds", rest_s)
            case "stayed":
                quarter.exited_s += change * event["seconds"]
            case _:
                pass

    def _of(self, kind: str, name: str) -> Totals:
        return self._unsaved[Series(*self._names, kind, name)]
