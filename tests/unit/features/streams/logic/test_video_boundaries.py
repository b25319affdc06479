"""Videos give the same totals in whichever order they are read."""

from itertools import permutations

import pytest

from agent.features.streams.logic.events import event_machine
from agent.features.streams.logic.file_times import pause_s
from agent.features.streams.logic.totals import Recording, Tally
from agent.features.streams.logic.video_boundaries import AnalysedFrame, VideoBoundaries
from agent.logic.serving.model_answers import Detection, Result

SIZE = 160, 96
MIDDLE = [[0.2, 0], [0.8, 0], [0.8, 1], [0.2, 1]]


def totals(order, on_line_at):
    """Read videos of 60 frames, with walkers who are on the line in the given frames."""
    machine = event_machine("tracks", lines={"door": [[0.5, 0], [0.5, 1]]}, zones={"mat": MIDDLE})
    seams, tally, now, ended_at = VideoBoundaries(), Tally("s", "door"), 0.0, 0.0
    for number in (-1, *order, 4):
        recording = Recording(str(number).encode(), 100 + 12 * number, 12.0)
        now, ended_at = now + pause_s(ended_at, recording.began_at, 12.0), recording.began_at + 12
        for frame in range(60 * number, 60 * number + 60):
            places = [68 + 8 * (frame - middle) for middle in on_line_at if abs(frame - middle) < 9]
            result = Result(tuple(Detection("person", 0.9, (x, 24, x + 24, 72)) for x in places))
            events, at = machine.step(result, now := now + 0.2, SIZE), 100 + frame / 5
            tally.count(machine, events, at)
            seams.add(recording, AnalysedFrame(at, result, SIZE, events), now, is_repeated=False)
        for correction in seams.close(machine):
            tally.correct(*correction)
    return {
        series.name: (found.quarters[0].entered, found.quarters[0].exited) for series, found in tally.take().items()
    }


@pytest.mark.parametrize("on_line_at", [(60, 120, 180), (59, 122, 177), (30, 60, 183)])
def test_walkers_at_the_seams_count_once_in_every_order(on_line_at):
    for order in permutations(range(4)):
        found = totals(order, on_line_at)
        assert (sorted(found["door"]), found["mat"]) == ([0, 3], (3, 3)), order


@pytest.mark.parametrize("still_frames", [0, 20])
def test_a_stay_across_several_videos_has_its_length_in_every_order(still_frames):
    customer = (Detection("person", 0.9, (68, 24, 92, 72)),)
    for order in permutations(range(3)):
        machine = event_machine("tracks", zones={"till": MIDDLE})
        seams, tally, now, ended_at = VideoBoundaries(), Tally("s", "door"), 0.0, 0.0
        for number in (-1, *order, *range(3, 9)):  # who stood still is awaited for a minute
            recording = Recording(str(number).encode(), 100 + 12 * number, 12.0)
            now, ended_at = now + pause_s(ended_at, recording.began_at, 12.0), recording.began_at + 12
            for frame in range(60 * number, 60 * number + 60 - still_frames):
                result = Result(customer if -40 <= frame < 200 else ())
                events, at = machine.step(result, now := now + 0.2, SIZE), 100 + frame / 5
                tally.see(machine, at, 0.2 + still_frames / 5, can_count=True, is_repeated=False)
                tally.count(machine, events, at)
                seams.add(
                    recording, AnalysedFrame(at, result, SIZE, events, machine.occupied_zones()), now, is_repeated=False
                )
            now += still_frames / 5
            tally.see_still_end(machine, still_frames / 5, ended_at)
            for correction in seams.close(machine):
                tally.correct(*correction)
        (till,) = (found.quarters[0] for found in tally.take().values())
        assert (till.entered, till.exited) == (1, 1), order
        assert (till.entered_s, till.exited_s) == pytest.approx((48, 48), abs=2), order
