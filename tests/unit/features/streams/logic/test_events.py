"""Events of tracks, changes and all answers, with the false events that other products' users have reported."""

import json
import random

import pytest

from agent.features.streams.logic.events import event_machine
from agent.foundation.errors import UsageError
from agent.logic.serving.model_answers import Detection, Result, read_answer, scaled

SIZE = 1000, 500
LINES = {"door": [[0.5, 0.2], [0.5, 0.7]]}
ZONES = {"till": [[0.4, 0], [0.6, 0], [0.6, 1], [0.4, 1]]}


def person(x, y=300, score=0.9, label="person"):
    return Detection(label, score, (x - 20, y - 100, x + 20, y))


def walk(start, end, y=300):
    return [[person(x, y)] for x in range(start, end, 25 if end > start else -25)]


def run(frames, events="tracks", step_s=0.2, **options):
    machine = event_machine(events, **{"lines": LINES} | options)
    return [event for n, frame in enumerate(frames) for event in machine.step(Result(tuple(frame)), n * step_s, SIZE)]


def brief(events):
    return [
        " ".join(str(event[key]) for key in ("track", "event", "zone", "direction") if key in event) for event in events
    ]


def test_a_walker_enters_crosses_and_leaves():
    events = run(walk(300, 725) + [[]] * 12, zones=ZONES)
    assert brief(events) == ["1 entered", "1 entered till", "1 crossed right", "1 left till", "1 left"]
    assert events[-1] == {
        "event": "left",
        "seconds": 3.2,
        "track": 1,
        "class": "person",
        "score": 0.9,
        "box": [0.68, 0.4, 0.72, 0.6],
    }


@pytest.mark.parametrize("order", [1, -1])
def test_directions_are_those_of_the_picture_however_the_line_was_drawn(order):
    frames = [[person(500, y)] for y in (*range(150, 350, 20), *range(350, 150, -20))]
    assert brief(run(frames, lines={"a": [[0, 0.5], [1, 0.5]][::order]}))[1:] == ["1 crossed down", "1 crossed up"]


def test_two_walkers_who_meet_on_the_line_keep_their_tracks():
    frames = [a + b for a, b in zip(walk(300, 700), walk(700, 300, 305), strict=True)]
    assert brief(run(frames)) == ["1 entered", "2 entered", "1 crossed right", "2 crossed left"]


def test_a_walker_who_is_hidden_at_the_line_is_counted():
    assert brief(run(walk(300, 450) + [[]] * 5 + walk(575, 700))) == ["1 entered", "1 crossed right"]


def test_a_person_who_stands_on_the_line_does_not_cross_it():
    rng = random.Random(0)
    assert brief(run(walk(400, 500) + [[person(500 + rng.uniform(-9, 9))] for _ in range(500)])) == ["1 entered"]


def test_a_person_who_stands_on_the_edge_of_a_zone_enters_it_once():
    rng = random.Random(0)
    frames = [[person(400 + rng.uniform(-9, 9))] for _ in range(500)]
    assert brief(run(frames, zones=ZONES)) == ["1 entered", "1 entered till"]


def test_one_frame_on_the_far_side_is_no_crossing():
    assert brief(run([[person(x)] for x in (480, 480, 480, 520) * 10])) == ["1 entered"]


def test_boxes_that_flash_up_on_both_sides_make_no_track():
    assert run([[person(480)], [person(520)], [], []] * 20) == []


def test_passing_beside_the_end_of_a_line_does_not_count_and_coming_back_through_it_does():
    around = walk(400, 600, 400) + [[person(600, y)] for y in range(400, 300, -20)]
    assert brief(run(around + walk(600, 400))) == ["1 entered", "1 crossed left"]


def test_a_parked_car_stays_the_same_under_changing_light():
    car, weak, truck = (
        [person(200, score=score, label=label)] for score, label in ((0.9, "car"), (0.15, "car"), (0.8, "truck"))
    )
    frames = [car] * 200 + [weak] * 400 + [[]] * 100 + [truck] * 20 + [car + truck] * 20
    assert brief(run(frames)) == ["1 entered"]
    assert brief(run(frames + [[]] * 310)) == ["1 entered", "1 left"]
    assert run([weak] * 20) == []


def test_a_track_survives_the_rare_frames_of_a_still_scene():
    assert brief(run([[person(200)]] * 5 + [[]] + [[person(200)]] * 5, step_s=10)) == ["1 entered"]


def test_somebody_else_after_an_outage_is_no_crossing():
    machine = event_machine("tracks", lines=LINES)
    frames = [(n / 5, 470) for n in range(5)] + [(600 + n / 5, 530) for n in range(15)]
    events = [event for now, x in frames for event in machine.step(Result((person(x),)), now, SIZE)]
    assert brief(events) == ["1 entered", "2 entered", "1 left"]


def test_a_new_version_with_other_names_scores_and_resolution_continues_the_track():
    machine, events = event_machine("tracks", lines=LINES), []
    for n, (old,) in enumerate(walk(300, 700)):
        new = Detection("pedestrian", 0.5, scaled(old.box, 2.01, 2.03))
        events += machine.step(Result((old if n < 7 else new,)), n / 5, SIZE if n < 7 else (2000, 1000))
    assert brief(events) == ["1 entered", "1 crossed right"]


def test_frames_that_arrive_in_bursts_keep_their_track():
    machine = event_machine("tracks", lines=LINES)
    steps = (
        machine.step(Result(tuple(frame)), n // 2 * 0.4 + n * 0.001, SIZE) for n, frame in enumerate(walk(300, 700))
    )
    assert brief(event for step in steps for event in step) == ["1 entered", "1 crossed right"]


def test_a_track_that_ends_at_the_lower_border_leaves_its_zone():
    events = run([[person(450, 510)]] * 5 + [[]] * 12, zones=ZONES)
    assert brief(events) == ["1 entered", "1 entered till", "1 left till", "1 left"]


def test_tracks_refuse_a_classifier():
    with pytest.raises(UsageError, match="needs boxes"):
        event_machine("tracks").step(Result(label="cat"), 0, SIZE)


def test_changes_count_objects_in_the_picture_and_in_zones_and_ignore_flicker():
    one = [person(450), person(100, label="dog")]
    events = run([[]] * 3 + [one] * 3 + [[], one] * 5, "changes", zones=ZONES, classes=["person"])
    assert [(event.get("zone"), event["previous"], event["answer"]) for event in events] == [
        (None, None, {}),
        ("till", None, {}),
        (None, {}, {"person": 1}),
        ("till", {}, {"person": 1}),
    ]


def test_each_sensor_changes_at_once_and_unsure_answers_change_nothing():
    machine = event_machine("changes", score_min=0.7)
    given = [("a", "ok", 0.9), ("b", "leak", 0.9), ("a", "ok", 0.8), ("a", "leak", 0.6), ("a", "leak", 0.8)]
    assert [len(machine.step(Result(None, label, score), 0, key=key)) for key, label, score in given] == [1, 1, 0, 0, 1]


def test_probabilities_within_an_answer_are_no_change():
    machine = event_machine("changes")
    answers = [{"risk": {"class": "low", "probabilities": {"low": p}}, "open": True} for p in (0.8, 0.9)]
    assert [len(machine.step(read_answer(answer), 0)) for answer in answers] == [1, 0]


def test_all_reports_each_frame_with_the_boxes_that_count():
    events = run([[person(500), person(100, score=0.2)], []], "all", zones=ZONES)
    assert [event["answer"] for event in events] == [
        [{"class": "person", "score": 0.9, "box": [0.48, 0.4, 0.52, 0.6], "zones": ["till"]}],
        [],
    ]


@pytest.mark.parametrize("text", ["null", "NaN", '{"deviation": [NaN]}'])
def test_a_first_answer_without_a_value_is_reported_once(text):
    machine = event_machine("changes")
    answers = (read_answer(json.loads(text, parse_constant=float)) for _ in range(3))
    assert [len(machine.step(answer, 0)) for answer in answers] == [1, 0, 0]
