"""The inside of lines, lines at the picture's edge, redrawn shapes, and staying too long."""

import random

import pytest

from agent.features.streams.logic.events import Tracks
from agent.features.streams.logic.line_sides import shape_warnings
from agent.features.streams.settings.drawn_shapes import DrawnShapes
from agent.features.streams.settings.sections import SourceSection
from agent.logic.serving.model_answers import Detection, Result

UPRIGHT, SLANTED = [[0.5, 0], [0.5, 1]], [[0.2, 0], [0.8, 1]]
ZONES = {"till": [[0.4, 0], [0.6, 0], [0.6, 1], [0.4, 1]]}
NOBODY = [(-999, 0)] * 15


def events_of(machine, feet, began_at=0):
    """A person of 100 x 240 pixels, whom the detector finds while a third of them is in the picture."""
    events = []
    for number, (x, y) in enumerate(feet):
        left, top, right, bottom = box = max(x - 50, 0), max(y - 240, 0), min(x + 50, 1000), min(y, 500)
        found = (Detection("person", 0.9, box),) * (right - left > 33 and bottom - top > 80)
        events += machine.step(Result(found), began_at + number / 5, (1000, 500))
    return events


def ways(line, feet, **inside):
    return [event["way"] for event in events_of(Tracks(lines={"door": line}, inside=inside), feet) if "way" in event]


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    ("line", "side", "way"),
    [(UPRIGHT, None, "in"), (UPRIGHT, "left", "out"), (SLANTED, "up", "in"), (SLANTED, "down", "out")],
)
def test_the_inside_is_a_side_of_the_picture_however_the_line_was_drawn(line, side, way, order):
    assert ways(line[::order], [(x, 300) for x in range(200, 900, 40)], door=side) == [way]


@pytest.mark.parametrize("place", [0.01, 0.05, 0.1, 0.9, 0.95, 0.99])
@pytest.mark.parametrize("is_flat", [False, True])
def test_a_line_near_any_edge_counts_both_ways_once(place, is_flat):
    walk = [(500, step) if is_flat else (step, 400) for step in range(-100, 1100, 35)]
    line = [[0, place], [1, place]] if is_flat else [[place, 0], [place, 1]]
    assert ways(line, walk + NOBODY + walk[::-1] + NOBODY) == ["in", "out"]


def test_a_line_near_the_edge_counts_with_a_detector_that_needs_the_whole_object():
    walk = [(x, 400) for x in range(90, 600, 60)]
    assert ways([[0.1, 0], [0.1, 1]], NOBODY + walk + walk[::-1] + NOBODY) == ["in", "out"]


def test_somebody_who_only_looks_in_at_the_edge_crosses_nothing():
    rng = random.Random(0)
    feet = [(500, rng.uniform(480, 520)) for _ in range(50)]
    assert ways([[0, 0.97], [1, 0.97]], NOBODY + feet + NOBODY) == []


def test_lines_at_the_very_edge_and_settings_that_fit_no_shape_are_warned_of():
    lines = {"door": UPRIGHT, "sill": [[0, 1], [1, 1]]}
    assert not [*shape_warnings({"door": UPRIGHT}, ZONES, {"door": "left"}, {"till": 5})]
    assert [
        text.partition(";")[0] for text in shape_warnings(lines, ZONES, {"door": "up", "dor": "up"}, {"til": 5})
    ] == [
        'line door has no side "up", so "right" counts as in',
        "line sill is so near the lower edge that it may miss crossings",
        "inside.dor names no line",
        "stay_s_max.til names no zone",
    ]


def test_staying_too_long_is_reported_once_for_each_stay():
    feet = [place for frames in (40, 10, 40) for place in [(570, 300)] * frames + [(650, 300)] * 30]
    events = events_of(Tracks(zones=ZONES, stay_s_max={"till": 2.9}), feet)
    assert [(event["zone"], event["seconds"]) for event in events if event["event"] == "overstayed"] == [
        ("till", 3)
    ] * 2


@pytest.mark.parametrize(("limit_s", "may_wait"), [(60, True), (8, False), (1, True)])
def test_a_still_scene_is_watched_when_a_stay_is_about_to_become_too_long(limit_s, may_wait):
    events_of(machine := Tracks(zones=ZONES, stay_s_max={"till": limit_s}), [(570, 300)] * 40)
    assert machine.is_settled == may_wait


def test_moving_a_line_past_somebody_in_a_zone_makes_no_event():
    machine = Tracks(lines={"door": UPRIGHT}, zones=ZONES)
    events_of(machine, [(450, 300)] * 10)
    machine.redraw({"door": [[0.3, 0], [0.3, 1]]}, ZONES, {}, {})
    assert events_of(machine, [(450, 300)] * 10, began_at=2) == []


def test_the_inside_that_was_set_last_applies_and_the_drawn_line_stays(tmp_path):
    sources = {"door": SourceSection(inside={"a": "right"})}
    DrawnShapes(tmp_path).save(sources, "door", {"lines": {"a": SLANTED}, "inside": {"a": "left"}})
    assert DrawnShapes(tmp_path).applied(sources)["door"].inside == {"a": "left"}
    edited = DrawnShapes(tmp_path).applied({"door": SourceSection(inside={"a": "up"})})["door"]
    assert (edited.lines, edited.inside) == ({"a": SLANTED}, {"a": "up"})
