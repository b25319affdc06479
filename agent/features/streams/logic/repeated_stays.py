"""Keeps a late video from reporting a stay in a zone again.

Whoever stands still is followed across a missing video, so the events of that stay cover the gap already. When the
video arrives after all, it shows the same person as a new track.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from agent.features.streams.logic.events import Event
from agent.features.streams.logic.file_times import SEAM_S
from agent.features.streams.logic.totals import Recording
from agent.features.streams.logic.tracker import SAME_PLACE, Track
from agent.logic.serving.model_answers import Box, overlap

STAYS_MAX: Final = 640
"""Ten people in each of the gaps whose seams are kept."""


@dataclass(slots=True)
class _Stay:
    """Somebody who was followed across the gap between two Unix times."""

    since: float
    until: float
    box: Box
    zones: set[str]
    withheld_entries: list[Event] = field(default_factory=list)


class RepeatedStays:
    """The stays across gaps of one stream on one folder."""

    def __init__(self) -> None:
        self._recording: Recording | None = None
        self._stays: deque[_Stay] = deque(maxlen=STAYS_MAX)
        self._repeats: dict[Track, _Stay] = {}

    def new_events(
        self, events: Sequence[Event], tracks: Sequence[Track], recording: Recording, at: float
    ) -> list[Event]:
        """Return the events of the frame at this Unix time that tell something new."""
        if recording != self._recording:
            self._begin(recording, [track for track in tracks if not track.misses], at)
        news: list[Event] = []
        for track, stay in [*self._repeats.items()]:
            if not (track.misses or stay.since - SEAM_S <= at <= stay.until + SEAM_S):
                news += self._repeats.pop(track).withheld_entries  # somebody else has taken the place and the track
        by_id = {track.id: stay for track, stay in self._repeats.items()}
        for event in events:
            repeated = by_id.get(event["track"])
            if repeated is None or event.get("zone") not in repeated.zones:
                news.append(event)
            elif event["event"] == "entered":
                repeated.withheld_entries.append(event)
            elif event["event"] == "left":  # a return to the zone would be a new stay
                repeated.zones.remove(event["zone"])
                repeated.withheld_entries = [
                    entry for entry in repeated.withheld_entries if entry["zone"] in repeated.zones
                ]
        self._repeats = {track: stay for track, stay in self._repeats.items() if track in tracks}
        return news

    def _begin(self, recording: Recording, seen: Sequence[Track], at: float) -> None:
        previous = self._recording
        self._recording = recording
        ended_at = at
        if previous:
            ended_at = previous.began_at + previous.duration_s
        follows_gap = at - ended_at > SEAM_S
        for track in seen:
            zones = {name for name, zone in track.zones.items() if zone.is_in}
            if not zones:
                stay = self._stay_from(at, track.last.box)
                if stay:
                    self._stays.remove(stay)
                    self._repeats[track] = stay
            elif follows_gap:
                self._stays.append(_Stay(ended_at, at, track.last.box, zones))

    def _stay_from(self, at: float, box: Box) -> _Stay | None:
        beginning = (stay for stay in self._stays if abs(at - stay.since) <= SEAM_S)
        return next((stay for stay in beginning if overlap(stay.box, box) >= SAME_PLACE), None)
