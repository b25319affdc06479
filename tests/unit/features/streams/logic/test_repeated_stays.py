"""A late video does not report again who has stood still from the video before it to the one after it."""

from agent.features.streams.logic.events import event_machine
from agent.features.streams.logic.file_times import pause_s
from agent.features.streams.logic.repeated_stays import RepeatedStays
from agent.features.streams.logic.totals import Recording
from agent.logic.serving.model_answers import Detection, Result

STAY = ["entered", "overstayed", "left"]


def zone_events(order, *stays):
    """Read videos of 30 s. A stay is a place, and the seconds in which somebody stands there before walking off."""
    machine = event_machine("tracks", zones={"till": [[0, 0], [1, 0], [1, 1], [0, 1]]}, stay_s_max={"till": 10})
    repeated, events, now, ended_at = RepeatedStays(), [], 0.0, 0.0
    for number in (*order, 4, 5, 6):
        recording = Recording(str(number).encode(), 30 * number, 30.0)
        now, ended_at = now + pause_s(ended_at, recording.began_at, 30.0), recording.began_at + 30
        for at in (recording.began_at + frame / 2 for frame in range(60)):
            places = [x + 20 * max(0, at - until) for x, since, until in stays if since <= at < until + 3]
            result = Result(tuple(Detection("person", 0.9, (x, 24, x + 24, 72)) for x in places))
            found = machine.step(result, now := now + 0.5, (640, 96))
            events += repeated.new_events(found, machine.tracker.tracks, recording, at)
    return [event["event"] for event in events if "zone" in event]


def test_a_stay_across_late_videos_is_reported_once():
    assert zone_events((0, 1, 2, 3), (50, 25, 65)) == zone_events((0, 2, 1, 3), (50, 25, 65)) == STAY
    assert zone_events((0, 3, 1, 2), (50, 25, 95)) == STAY


def test_somebody_else_in_the_late_video_is_reported():
    assert sorted(zone_events((0, 2, 1, 3), (50, 25, 65), (400, 30, 50))) == sorted(STAY * 2)


def test_the_next_customer_at_the_same_place_is_reported():
    events = zone_events((0, 2, 1, 3), (50, 25, 65), (50, 95, 100))
    assert events == [*STAY, "entered", "left"]
